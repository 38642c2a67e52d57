//! The chart on imitations of other platforms, and on broken nodes.

use tests::fixture::text;
use tests::kubernetes::Cluster;

use crate::installation::{UNINSTALL, converge, label};
use crate::migration::kubectl;

/// The log of `helm test`, as its result.
fn helm_test(cluster: &Cluster) -> Result<String, String> {
    let output = cluster.try_script(&["helm", "test", "migd", "--namespace=migd-system", "--logs"]);
    let log = text(&output.stdout) + &text(&output.stderr);
    if output.status.success() { Ok(log) } else { Err(log) }
}

fn install_test_and_uninstall(profile: &str) {
    let cluster = Cluster::without_chart(&[("PROFILE", profile)]);
    let traces = || {
        let script = r"find /etc/containerd /var/lib/rancher -type f -exec md5sum {} + | sort; ip rule
            find /opt /var/lib/toolbox /var/lib/migd-* /etc/systemd -name 'migd*' | sort; ip -br link | grep ^mig | sort";
        (
            ["a", "b"].map(|node| cluster.sh(node, script)),
            kubectl(&cluster, "get nodes -o jsonpath={..labels}{..conditions[*].type}"),
        )
    };
    let before = traces();
    cluster.script(&["chart"]);
    let log = helm_test(&cluster).unwrap();
    println!("{log}");
    assert!(log.contains("with its connection"));
    cluster.script(&UNINSTALL);
    assert_eq!(traces(), before);
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster"]
fn k3s() {
    install_test_and_uninstall("k3s");
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster"]
fn kind() {
    install_test_and_uninstall("kind");
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster"]
fn oldest_versions() {
    install_test_and_uninstall("old");
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster"]
fn aws() {
    install_test_and_uninstall("aws");
}

#[test]
#[ignore = "slow: starts a Kubernetes cluster"]
fn planted_faults_are_named() {
    let cluster = Cluster::without_chart(&[("PROFILE", "aws")]);
    let condition =
        || kubectl(&cluster, r#"get node/b -o jsonpath={.status.conditions[?(@.type=="MigdReady")].message}"#);
    let expect = |cause: &str| {
        converge(cause, || Some(condition()).filter(|it| !it.contains(cause)).unwrap_or(cause.to_owned()));
        assert_eq!(label(&cluster, "b"), "false");
    };
    // The agent reaches the API server through kube-proxy's rules, which stay.
    cluster.script(&["kill", "b", "kube-proxy"]);
    cluster.sh("b", "ip link add cilium_host type bridge; ip address add 10.77.3.1/24 dev cilium_host");
    cluster.sh("b", "mount --bind /bin/false /usr/sbin/mke2fs");
    cluster.script(&["chart", "--wait=hookOnly"]);
    expect("overlaps the node's network 10.77.3.1/24");
    cluster.sh("b", "ip address flush dev cilium_host");
    expect("Cilium without kube-proxy");
    cluster.script(&["start", "b", "kube-proxy"]);
    expect("mkfs.ext4");
    let assert_fails = |cause| {
        let log = helm_test(&cluster).unwrap_err();
        assert!(log.contains(cause), "{log}");
    };
    assert_fails("node b: a trial job has failed");
    cluster.sh("b", "umount /usr/sbin/mke2fs");
    cluster.script(&["chart"]);

    kubectl(&cluster, "-n kube-system scale deployment/coredns --replicas=0");
    assert_fails("can't reach a name in the cluster's DNS");
    cluster.sh("b", "iptables -I INPUT -p udp --dport 7070 -j DROP");
    assert_fails("UDP port 7070");
}
