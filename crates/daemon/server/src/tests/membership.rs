//! Join tokens, certificates and expelled nodes.

use std::assert_matches;
use std::time::SystemTime;

use identity::Credentials;
use identity::ca::{CERTIFICATE_LIFETIME, CertificateAuthority, NodeKey};
use identity::token::Token;

use super::*;

impl TestCluster {
    /// Starts the first node of a secured cluster.
    pub(super) async fn secured(&self) -> Daemon {
        self.daemon_with("A", None, JoinMode::Create { prefixes: Vec::new() }, Enrollment::NewCa).await
    }

    pub(super) async fn join(&self, name: &str, through: &Daemon, token: Token) -> Daemon {
        self.daemon_with(name, None, JoinMode::Join(through.peer), Enrollment::Token(token)).await
    }

    /// The error with which a daemon fails to join. `state` names its state directory.
    async fn refusal(&self, state: &str, name: &str, through: &Daemon, entry: Enrollment) -> String {
        let (_daemon, served) = self.start_as(state, name, None, JoinMode::Join(through.peer), entry);
        let ended = tokio::time::timeout(TIMEOUT, served).await.expect("in time");
        let error = ended.unwrap().unwrap_err();
        let hint =
            error.chain().find_map(|cause| cause.downcast_ref::<ApiError>()).and_then(|error| error.hint.clone());
        format!("{error:#}; {}", hint.unwrap_or_default())
    }
}

impl Daemon {
    pub(super) async fn token(&self, replaces: Option<&str>) -> Token {
        let request = request::CreateToken::new(600, replaces.map(Into::into));
        self.client.call(&request).await.unwrap().token.parse().unwrap()
    }

    async fn nodes_up(&self) -> Vec<String> {
        let list = self.client.call(&request::Nodes::new()).await.unwrap();
        list.nodes.into_iter().filter(|node| node.alive).map(|node| node.name).collect()
    }

    fn credentials(&self) -> Credentials {
        Credentials::load(&self.paths.root().join("identity")).unwrap().unwrap()
    }
}

#[tokio::test]
async fn a_machine_joins_with_a_token_and_returns_without() {
    let cluster = TestCluster::new();
    let a = cluster.secured().await;
    let token = a.token(None).await;
    let b = cluster.join("B", &a, token.clone()).await;
    until(async || (a.nodes_up().await == ["A", "B"]).then_some(())).await;
    assert_eq!(b.credentials().cluster(), a.credentials().cluster());
    // Any node redirects to the holder of the CA key.
    let c = cluster.join("C", &b, token.clone()).await;
    let tokens = a.client.call(&request::Tokens::new()).await.unwrap();
    assert_eq!(tokens.iter().map(|token| token.joined.join(" ")).collect::<Vec<_>>(), ["B C"]);

    a.client.call(&request::RevokeToken::new(token.id())).await.unwrap();
    let revoked = cluster.refusal("D", "D", &a, Enrollment::Token(token)).await;
    assert!(revoked.contains("revoked") && revoked.contains("migd cluster token"), "{revoked}");
    let without = cluster.refusal("D", "D", &a, Enrollment::Open).await;
    assert!(without.contains("run `migd cluster token` on node A"), "{without}");
    let elsewhere = c.client.call(&request::Tokens::new()).await.unwrap_err().to_string();
    assert!(elsewhere.contains("doesn't have the CA key"), "{elsewhere}");

    let address = b.kill();
    let _b = cluster.daemon("B", Some(address), JoinMode::Join(a.peer)).await;
    until(async || (a.nodes_up().await == ["A", "B", "C"]).then_some(())).await;
}

#[tokio::test]
async fn a_second_machine_gets_no_name_that_is_taken() {
    let cluster = TestCluster::new();
    let a = cluster.secured().await;
    let b = cluster.join("B", &a, a.token(None).await).await;
    b.run("web", "prog", "B").await.unwrap();
    let twin = Enrollment::Token(a.token(None).await);
    let refused = cluster.refusal("B2", "B", &a, twin).await;
    assert!(refused.contains("migd cluster token --replace B"), "{refused}");
    // The name stays taken while the first machine is down.
    let _ = b.kill();
    let twin = Enrollment::Token(a.token(None).await);
    let refused = cluster.refusal("B3", "B", &a, twin).await;
    assert!(refused.contains("already has a node B"), "{refused}");
    assert!(a.job("web").await.is_some(), "its record is still there");

    let replacing = a.token(Some("B")).await;
    let wrong = cluster.refusal("C", "C", &a, Enrollment::Token(replacing.clone())).await;
    assert!(wrong.contains("replaces node B"), "{wrong}");
    let mode = JoinMode::Join(a.peer);
    let (second, _served) = cluster.start_as("B4", "B", None, mode.clone(), Enrollment::Token(replacing));
    until(async || second.client.call(&request::Status::new()).await.ok()?.cluster).await;
    // The first machine has been replaced.
    let (_first, served) = cluster.start("B", None, mode);
    until(async || (a.nodes_up().await == ["A", "B"]).then_some(())).await;
    assert!(!served.is_finished(), "it keeps retrying, because it has jobs");
}

#[tokio::test]
async fn an_expelled_node_is_disconnected_at_once() {
    let cluster = TestCluster::new();
    let a = cluster.secured().await;
    let token = a.token(None).await;
    let (b, c) = (cluster.join("B", &a, token.clone()).await, cluster.join("C", &a, token.clone()).await);
    c.run("web", "prog", "C").await.unwrap();
    until(async || (b.nodes_up().await == ["A", "B", "C"]).then_some(())).await;
    // One node is down meanwhile.
    let address = b.kill();
    let expelled = a.client.call(&request::Expel::new("C".into())).await.unwrap();
    assert_eq!(expelled, Expelled { node: "C".into(), jobs: vec!["web".into()] });
    until(async || (a.nodes_up().await == ["A"]).then_some(())).await;
    let b = cluster.daemon("B", Some(address), JoinMode::Join(a.peer)).await;
    until(async || (a.nodes_up().await == ["A", "B"]).then_some(())).await;
    assert!(!b.nodes_up().await.contains(&"C".to_owned()));
    assert_eq!(c.nodes_up().await, ["C"]);
    // The expelled node's name stays reserved for its jobs, even against a valid token.
    let again = cluster.refusal("C2", "C", &a, Enrollment::Token(token)).await;
    assert!(again.contains("already has a node C"), "{again}");
    for (node, words) in [("A", "can't expel itself"), ("Z", "no node Z")] {
        let error = a.client.call(&request::Expel::new(node.into())).await.unwrap_err();
        assert!(error.to_string().contains(words), "{error}");
    }
    let error = b.client.call(&request::Expel::new("A".into())).await.unwrap_err();
    assert!(error.to_string().contains("serves the cluster store"), "{error}");
}

#[tokio::test]
async fn a_cluster_is_secured_while_its_jobs_run() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let job = a.run("web", "prog", "A").await.unwrap();
    let mut output = b.attach("web").await;
    let mut next = 0;
    read_output(&mut output, &mut next, 3).await;
    let warnings = async || a.client.call(&request::Nodes::new()).await.unwrap().warnings.join(" ");
    assert!(warnings().await.contains("migd cluster secure"));

    let request = || request::Secure::new(false);
    let secured = a.client.call(&request()).await.unwrap();
    assert_eq!((secured.nodes.join(" "), secured.absent.len()), ("A B".into(), 0));
    assert_eq!(warnings().await, "");
    until(async || (!b.paths.root().join("identity/accepts-clear").exists()).then_some(())).await;
    let goal = next + 10;
    assert_eq!(read_output(&mut output, &mut next, goal).await, None, "the job goes on, and so does its output");
    assert_matches!(a.move_job("web", "B").await, MigrationEvent::Done(MigrationOutcome::Moved(_)));
    until(async || b.job("web").await.filter(|seen| seen.node == "B" && seen.id == job.id)).await;
    let refused = cluster.refusal("C", "C", &a, Enrollment::Open).await;
    assert!(refused.contains("migd cluster token"), "{refused}");
    let _c = cluster.join("C", &a, a.token(None).await).await;
    assert_eq!(a.client.call(&request()).await.unwrap().nodes.len(), 3, "the command is idempotent");
}

#[tokio::test]
async fn securing_skips_an_unreachable_node_only_on_request() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let address = b.kill();
    let secure = async |without_absent| a.client.call(&request::Secure::new(without_absent)).await;
    let error = secure(false).await.unwrap_err().to_string();
    assert!(error.contains("don't respond") && error.contains('B'), "{error}");
    let secured = secure(true).await.unwrap();
    assert_eq!((secured.nodes.join(" "), secured.absent.join(" ")), ("A".into(), "B".into()));
    // A replacement token readmits it.
    let token = a.token(Some("B")).await;
    enroll::join_with_token(a.peer, "B", &token, &cluster.dir.path().join("B")).await.unwrap();
    let _b = cluster.daemon("B", Some(address), JoinMode::Join(a.peer)).await;
    until(async || (a.nodes_up().await == ["A", "B"]).then_some(())).await;
}

#[tokio::test]
async fn certificates_are_renewed_even_after_they_expire() {
    let cluster = TestCluster::new();
    let a = cluster.secured().await;
    let b = cluster.join("B", &a, a.token(None).await).await;
    let (before, state) = (b.credentials(), b.paths.root().join("identity"));
    let ca = CertificateAuthority::load(&a.paths.root().join("identity")).unwrap().unwrap();
    let mut place = b.kill();
    let hour = Duration::from_secs(3600);
    for not_after in [SystemTime::now() + hour, SystemTime::now() - hour] {
        let key = NodeKey::of(&before).unwrap();
        let certificate = ca.certify_until("B", &key.public(), not_after).unwrap();
        key.into_credentials(certificate, ca.certificate().clone()).unwrap().save(&state).unwrap();
        let b = cluster.daemon("B", Some(place), JoinMode::Join(a.peer)).await;
        until(async || (b.credentials().not_after() > SystemTime::now() + CERTIFICATE_LIFETIME / 2).then_some(()))
            .await;
        assert_eq!(b.credentials().key(), before.key());
        until(async || (a.nodes_up().await == ["A", "B"]).then_some(())).await;
        place = b.kill();
    }
}

#[tokio::test]
async fn certificates_from_the_future_are_replaced() {
    let cluster = TestCluster::new();
    let a = cluster.secured().await;
    let b = cluster.join("B", &a, a.token(None).await).await;
    let ca = CertificateAuthority::load(&a.paths.root().join("identity")).unwrap().unwrap();
    for (name, daemon) in [("A", &a), ("B", &b)] {
        let key = NodeKey::of(&daemon.credentials()).unwrap();
        let certificate = ca.certify_from(name, &key.public(), SystemTime::now() + CERTIFICATE_LIFETIME).unwrap();
        let credentials = key.into_credentials(certificate, ca.certificate().clone()).unwrap();
        credentials.save(&daemon.paths.root().join("identity")).unwrap();
    }
    let (first, second) = (a.kill(), b.kill());
    let a = cluster.daemon("A", Some(first), JoinMode::Create { prefixes: Vec::new() }).await;
    until(async || (a.credentials().not_before() < SystemTime::now()).then_some(())).await;
    let b = cluster.daemon("B", Some(second), JoinMode::Join(first)).await;
    until(async || (b.nodes_up().await == ["A", "B"]).then_some(())).await;
}
