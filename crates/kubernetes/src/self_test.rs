//! `helm test`. Its pod, the *tester*, has the default runtime. It starts a pod of the RuntimeClass, the *subject*, has that
//! connect back in several ways, and migrates it under a connection.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use k8s_openapi::api::core::v1::{Event, Node, Pod, Service};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, Resource, ResourceExt};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use crate::{NODE_CONDITION, RUNTIME_CLASS};

/// The name of the tester and of its Service.
const TESTER: &str = "migd-test";
const SUBJECT_LABEL: &str = "app.kubernetes.io/component=test-subject";
const PORT: u16 = 7000;
/// The requests to the subject. It responds to each with a line.
const PING: u8 = b'p';
const CHECK: u8 = b'c';
const NETWORK_TIMEOUT: Duration = Duration::from_secs(15);
const POD_TIMEOUT: Duration = Duration::from_secs(120);
const INTERVAL: Duration = Duration::from_millis(250);
const REMEDY: &str =
    "allow TCP and UDP port 7070 between the nodes, and with an overlay network set their rp_filter to 2";

/// Runs the tester.
///
/// # Errors
/// The first check that fails.
pub async fn run() -> anyhow::Result<()> {
    let kube = kube::Client::try_default().await?;
    tokio::spawn(serve(Vec::new()));
    let open_nodes = check_nodes(&kube).await?;
    let (pods, own) = (Api::<Pod>::default_namespaced(kube.clone()), ListParams::default().labels(SUBJECT_LABEL));
    let result = check_subject(&kube, &pods, open_nodes).await;
    // A pod of the RuntimeClass would prevent `helm uninstall`.
    let cleaned = poll("the subject is not deleted", async || {
        pods.delete_collection(&Default::default(), &own).await?;
        Ok(pods.list_metadata(&own).await?.items.is_empty().then_some(()))
    });
    result.and(cleaned.await)
}

/// Runs the subject. Each of the `peers` is `DESCRIPTION=HOST`.
///
/// # Errors
/// If it can't listen.
pub async fn serve(peers: Vec<String>) -> anyhow::Result<()> {
    let addresses = [(Ipv6Addr::UNSPECIFIED, PORT).into(), (Ipv4Addr::UNSPECIFIED, PORT).into()];
    let listener = TcpListener::bind::<&[SocketAddr]>(&addresses).await?;
    loop {
        let ((mut stream, _), peers) = (listener.accept().await?, peers.clone());
        tokio::spawn(async move {
            while let Ok(request) = stream.read_u8().await {
                let peers = peers.iter().filter(|_| request == CHECK).filter_map(|peer| peer.split_once('='));
                let attempts = peers.map(|(what, host)| async move { connect(host).await.context(what.to_owned()) });
                let failure = futures::future::join_all(attempts).await.into_iter().find_map(Result::err);
                stream.write_all(failure.map_or("\n".to_owned(), |it| format!("{it:#}\n")).as_bytes()).await?;
            }
            anyhow::Ok(())
        });
    }
}

/// Returns the number of nodes that take any pod.
async fn check_nodes(kube: &kube::Client) -> anyhow::Result<usize> {
    let nodes = Api::<Node>::all(kube.clone()).list(&ListParams::default()).await?;
    for node in &nodes {
        let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        match conditions.find(|condition| condition.type_ == NODE_CONDITION) {
            Some(it) => ensure!(it.status == "True", "{}", it.message.as_deref().unwrap_or_default()),
            None => bail!("node {} has no agent of migd, so its pods can't reach migd's", node.name_any()),
        }
    }
    println!("ok: all {} nodes have run a trial job", nodes.items.len());
    Ok(nodes.iter().filter(|node| node.spec.iter().all(|spec| spec.taints.is_none())).count())
}

async fn check_subject(kube: &kube::Client, pods: &Api<Pod>, open_nodes: usize) -> anyhow::Result<()> {
    let subject = start_subject(kube, pods).await?;
    let (node, address) = location(&subject).context("the subject has no address")?;
    let connected = connect(&address).await;
    let mut stream =
        connected.with_context(|| format!("another pod can't reach a pod of migd on node {node}; {REMEDY}"))?;
    check_peers(&mut stream, &node).await?;
    if open_nodes < 2 {
        println!("skipped: a migration needs two nodes without taints");
        return Ok(());
    }
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("migd.internal", "v1alpha1", "PodMigration"));
    let (api, name) = (Api::<DynamicObject>::default_namespaced_with(kube.clone(), &resource), subject.name_any());
    let mut migration = DynamicObject::new(&name, &resource).data(json!({ "spec": { "podName": name } }));
    migration.metadata.owner_references = subject.metadata.owner_references;
    api.create(&Default::default(), &migration).await?;
    let status = poll("the migration has not ended; see `kubectl get podmigrations -A`", async || {
        request(&mut stream, PING)
            .await
            .with_context(|| format!("a connection has broken in a migration; {REMEDY}"))?;
        let status = api.get(&name).await?.data["status"].take();
        ensure!(status["phase"] != "Failed", "a migration has failed: {}", status["message"]);
        Ok((status["phase"] == "Succeeded").then_some(status))
    });
    let status = status.await?;
    let [target, downtime] = ["targetNode", "downtime"].map(|field| status[field].as_str().unwrap_or_default());
    println!("ok: it has migrated to node {target} with its connection, after a downtime of {downtime}");
    check_peers(&mut stream, target).await
}

async fn start_subject(kube: &kube::Client, pods: &Api<Pod>) -> anyhow::Result<Pod> {
    let has_address = async || Ok(Some(pods.get(TESTER).await?).filter(|pod| location(pod).is_some()));
    let tester = poll("the tester has no address", has_address).await?;
    let ((node, address), spec) = (location(&tester).unwrap_or_default(), json!(tester.spec));
    let service = Api::<Service>::default_namespaced(kube.clone()).get(TESTER).await?.spec.and_then(|it| it.cluster_ip);
    let command = [
        "migd-kubernetes".to_owned(),
        "test-subject".to_owned(),
        format!("a pod on node {node} ({REMEDY})={address}"),
        format!("a Service (see the log of its node's agent)={}", service.unwrap_or_default()),
        format!("a name in the cluster's DNS={TESTER}.{}.svc", kube.default_namespace()),
    ];
    let (own, (key, value)) = (&spec["containers"][0], SUBJECT_LABEL.split_once('=').unwrap_or_default());
    let elsewhere = json!({ "matchFields": [{ "key": "metadata.name", "operator": "NotIn", "values": [node] }] });
    let subject = json!({
        "metadata": { "generateName": "migd-test-", "labels": { key: value }, "ownerReferences": [tester.owner_ref(&())] },
        "spec": {
            "runtimeClassName": RUNTIME_CLASS, "automountServiceAccountToken": false, "terminationGracePeriodSeconds": 1,
            "imagePullSecrets": spec["imagePullSecrets"],
            "affinity": { "nodeAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution": [{ "weight": 100, "preference": elsewhere }],
            } },
            "containers": [{
                "name": "subject", "command": command, "image": own["image"], "imagePullPolicy": own["imagePullPolicy"],
                "securityContext": own["securityContext"],
            }],
        },
    });
    let created = pods.create(&Default::default(), &serde_json::from_value(subject)?).await;
    let name = created
        .context("can't create a pod of migd; the API server must reach the controller's webhooks.port")?
        .name_any();
    let is_running = |pod: &Pod| pod.status.iter().any(|status| status.phase.as_deref() == Some("Running"));
    let started =
        poll("no pod of migd has started", async || Ok(Some(pods.get(&name).await?).filter(is_running))).await;
    let warnings = ListParams::default().fields(&format!("involvedObject.name={name},type=Warning"));
    let warning = Api::<Event>::default_namespaced(kube.clone()).list(&warnings).await?.items.pop();
    started.with_context(|| warning.and_then(|event| event.message).unwrap_or(name))
}

async fn check_peers(stream: &mut BufReader<TcpStream>, node: &str) -> anyhow::Result<()> {
    let failure = request(stream, CHECK).await?;
    ensure!(failure.is_empty(), "a pod of migd on node {node} can't reach {failure}");
    println!("ok: a pod of migd on node {node} reaches another pod, a Service and the cluster's DNS");
    Ok(())
}

/// A pod's node and address.
fn location(pod: &Pod) -> Option<(String, String)> {
    pod.spec.as_ref()?.node_name.clone().zip(pod.status.as_ref()?.pod_ip.clone())
}

/// A new server or Service refuses connections at first.
async fn connect(host: &str) -> anyhow::Result<BufReader<TcpStream>> {
    let mut failure = std::io::ErrorKind::TimedOut.into();
    let attempts = async {
        loop {
            match TcpStream::connect((host, PORT)).await {
                Ok(stream) => return BufReader::new(stream),
                Err(error) => failure = error,
            }
            sleep(INTERVAL).await;
        }
    };
    timeout(NETWORK_TIMEOUT, attempts).await.map_err(|_| failure.into())
}

async fn request(stream: &mut BufReader<TcpStream>, request: u8) -> anyhow::Result<String> {
    let mut line = String::new();
    stream.write_u8(request).await?;
    ensure!(timeout(2 * NETWORK_TIMEOUT, stream.read_line(&mut line)).await?? > 0, "the connection was closed");
    Ok(line.trim_end().to_owned())
}

async fn poll<T>(failure: &str, mut check: impl AsyncFnMut() -> anyhow::Result<Option<T>>) -> anyhow::Result<T> {
    let begun = Instant::now();
    loop {
        if let Some(result) = check().await? {
            return Ok(result);
        }
        ensure!(begun.elapsed() < POD_TIMEOUT, "after {POD_TIMEOUT:?}, {failure}");
        sleep(INTERVAL).await;
    }
}
