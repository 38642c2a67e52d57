//! The faults, and the moments of a migration at which they are injected.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// The shim on a node logs this text.
    Step(Node, &'static str),
    /// The source throttles the job.
    Throttled,
    /// The job runs on the target, and pages are still on the source.
    PostCopy,
}

/// A fault, and the process or node that it affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL. A daemon is then restarted, as by systemd.
    Kill(Victim),
    /// SIGSTOP, and SIGCONT after a while.
    Stop(Victim),
    /// The node's incoming and outgoing packets are dropped for a while.
    Partition(Node),
    /// The node's outgoing packets are dropped for a while.
    OneWayPartition(Node),
    /// A power cut and a new boot.
    Reboot(Node),
    /// `migd move --cancel`, sent to this node.
    Cancel(Node),
    /// The same on the source, while the target's shim is stopped, so that the migration stays near its step.
    CancelWithoutTarget,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Victim {
    Daemon(Node),
    Shim(Node),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Node {
    Source,
    Target,
    /// The node with the cluster store. It is neither source nor target.
    Store,
}

const NODES: [Node; 3] = [Node::Source, Node::Target, Node::Store];

pub const CANCELS: [Fault; 3] = [Fault::Cancel(Node::Source), Fault::Cancel(Node::Store), Fault::CancelWithoutTarget];

/// The faults that affect the daemons, the target's shim and the network.
pub fn failures() -> Vec<Fault> {
    let victims = || NODES.into_iter().map(Victim::Daemon).chain([Victim::Shim(Node::Target)]);
    let kills = victims().map(Fault::Kill).chain(victims().map(Fault::Stop));
    kills.chain(NODES.into_iter().map(Fault::Partition)).chain(NODES.into_iter().map(Fault::OneWayPartition)).collect()
}

#[derive(Debug, Clone, Copy)]
pub struct Round {
    pub moment: Moment,
    pub fault: Fault,
}

impl Round {
    /// Each fault at this moment.
    pub fn all(moment: Moment, faults: &[Fault]) -> impl Iterator<Item = Round> {
        faults.iter().map(move |&fault| Round { moment, fault })
    }

    /// Whether the job must survive. It dies with the shim under which it runs, and with one that has its pages.
    pub fn is_survivable(&self) -> bool {
        let (Fault::Kill(Victim::Shim(node)) | Fault::Reboot(node)) = self.fault else { return true };
        match self.moment {
            Moment::PostCopy => false,
            Moment::Step(_, "Run" | "Discard" | "the job has moved") => node != Node::Target,
            Moment::Step(..) | Moment::Throttled => node != Node::Source,
        }
    }
}
