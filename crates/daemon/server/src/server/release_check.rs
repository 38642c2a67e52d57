//! Refuses the connections of daemons that are too old for this release.
//!
//! A hello has its sender's version, except up to release 0.5. So a hello without one may come from release 0.5, which
//! must be served, or from an older one, which must not. Every release has its version in its *welcome*, though, so
//! this node calls the sender back, at the address in the node list.
//!
//! A joining node isn't in that list until one of its own requests has put it there. The check is therefore repeated
//! before each request, until there is an address to call. A sender that doesn't answer the call is served: a wrong
//! refusal would end a starting daemon of release 0.5, whereas a wrong admission lasts only for one connection.

use std::time::Duration;

use daemon_node::node::Node;
use daemon_node::peer::PeerError;
use daemon_node::peer::protocol::Hello;
use daemon_node::release::{self, OutdatedNode};
use tokio::time::timeout;

/// How long the check may delay a connection or a request.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The check of one connection.
#[derive(Debug, Default)]
pub struct ReleaseCheck {
    has_passed: bool,
}

impl ReleaseCheck {
    pub async fn run(&mut self, node: &Node, hello: &Hello) -> Result<(), OutdatedNode> {
        if let Some(version) = &hello.version {
            return OutdatedNode::check(&hello.node, version);
        }
        // Only a good version is taken from memory, because an outdated node may just have been upgraded.
        self.has_passed =
            self.has_passed || node.peers.last_version(&hello.node).is_some_and(|it| release::is_supported(&it));
        if self.has_passed {
            return Ok(());
        }
        let Ok(Ok(sender)) = timeout(CALL_TIMEOUT, node.members.find(&hello.node)).await else { return Ok(()) };
        match timeout(CALL_TIMEOUT, node.peers.features(sender.peer)).await {
            Ok(Err(PeerError::Outdated(refusal))) if refusal.node == hello.node => Err(refusal),
            _ => {
                self.has_passed = true;
                Ok(())
            }
        }
    }
}
