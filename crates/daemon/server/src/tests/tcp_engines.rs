//! A node that can't run the kernel TCP engine.

use super::fake_machine::OLD_KERNEL;
use super::*;

const CAUSE: &str = "node old-kernel can't run jobs with --tcp kernel: no BTF";

async fn run(daemon: &Daemon, name: &str, node: &str, tcp: Option<TcpEngine>) -> Result<JobView, ClientError> {
    let request = serde_json::json!({"name": name, "node": node, "argv": ["prog"], "env": [], "cwd": "/"});
    let mut definition = JobDefinition::new(serde_json::from_value(request).unwrap());
    definition.tcp = tcp;
    daemon.client.call(&request::Run::new(Box::new(definition))).await
}

#[tokio::test]
async fn it_refuses_such_jobs_and_is_not_chosen_for_them() {
    let cluster = TestCluster::new();
    let (a, _b) = cluster.pair().await;
    let _old = cluster.daemon(OLD_KERNEL, None, JoinMode::Join(a.peer)).await;
    let refusal = run(&a, "web", OLD_KERNEL, Some(TcpEngine::Kernel)).await.unwrap_err();
    assert!(refusal.to_string().contains(CAUSE), "{refusal}");
    for name in ["one", "two", "three"] {
        assert_ne!(run(&a, name, BEST_NODE, Some(TcpEngine::Kernel)).await.unwrap().node, OLD_KERNEL);
    }
    run(&a, "web", "B", Some(TcpEngine::Kernel)).await.unwrap();
    let report = a.drain(drain_request("B")).await.unwrap();
    assert!(a.jobs().await.jobs.iter().all(|job| job.node == "A"), "{report:?}");

    let check = async |tcp| {
        let options = MigrationOptions { tcp, ..Default::default() };
        a.client.call(&request::CheckMigration::new("web".into(), OLD_KERNEL.into(), options)).await.unwrap().obstacles
    };
    let [obstacle] = &check(None).await[..] else { panic!("one obstacle") };
    assert_eq!(obstacle.message, CAUSE);
    assert!(obstacle.remedy.as_ref().unwrap().ends_with("migd move web old-kernel --tcp user"));
    assert_eq!(check(Some(TcpEngine::User)).await, []);
}

#[tokio::test]
async fn it_is_faulty_only_if_the_engine_is_its_default() {
    for tcp in [TcpEngine::User, TcpEngine::Kernel] {
        let cluster = TestCluster { tcp, ..TestCluster::new() };
        let old = cluster.daemon(OLD_KERNEL, None, JoinMode::Create { prefixes: Vec::new() }).await;
        assert_eq!(old.client.call(&request::CheckKernelTcp::new(None)).await.unwrap().unwrap().message, CAUSE);
        let findings = old.client.call(&request::Doctor::new(None)).await.unwrap().findings;
        assert_eq!(findings.iter().any(|finding| finding.what.contains("no BTF")), tcp == TcpEngine::Kernel);
        assert_eq!(run(&old, "default", OLD_KERNEL, None).await.is_err(), tcp == TcpEngine::Kernel);
        run(&old, "user", OLD_KERNEL, Some(TcpEngine::User)).await.unwrap();
    }
}
