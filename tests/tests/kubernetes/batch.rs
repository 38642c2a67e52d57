//! A Job's status doesn't show whether its pods have migrated.

use serde_json::{Value, json};
use tests::kubernetes::Cluster;

use crate::installation::converge;
use crate::migration::{cluster, delete_without_remains, drain, idle, inside, items, kubectl, migrate, wait_until};

/// The specification of a Job whose pods exit with the status in `/end`, once that exists. A second run would never end.
fn spec(fields: &str) -> String {
    let pod = idle("").replace("sleep, '9999'", "sh, -c, 'mkfifo /end; exit $(cat /end)'");
    format!(
        "{{{fields} backoffLimit: 0, template: {{metadata: {{labels: {{app: app}}}}, spec: {{restartPolicy: Never, {pod}}}}}}}"
    )
}

fn job(name: &str, fields: &str) -> String {
    format!("{{apiVersion: batch/v1, kind: Job, metadata: {{name: {name}}}, spec: {}}}", spec(fields))
}

/// Each Job's numbers of active, successful and failed pods, and its last condition.
fn statuses(cluster: &Cluster) -> Vec<Value> {
    let summary = |status: &Value| {
        let last = status["conditions"].as_array().and_then(|all| all.last()).map(|it| &it["type"]);
        json!([(["active", "succeeded", "failed"].map(|count| status[count].as_u64().unwrap_or(0))), last])
    };
    items(cluster, "jobs").iter().map(|job| summary(&job["status"])).collect()
}

fn running(cluster: &Cluster, count: usize) -> Vec<Value> {
    let pods = || Vec::from_iter(items(cluster, "pods").into_iter().filter(|pod| pod["status"]["phase"] == "Running"));
    converge(count, || pods().len());
    pods()
}

#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn all_kinds_of_jobs_complete_after_two_drains() {
    let cluster = cluster();
    cluster.apply(&format!(
        "{{apiVersion: batch/v1, kind: CronJob, metadata: {{name: cron}},
          spec: {{schedule: '@every 2s', concurrencyPolicy: Forbid, jobTemplate: {{spec: {}}}}}}}",
        spec("")
    ));
    cluster.apply(&job("indexed", "completionMode: Indexed, completions: 2, parallelism: 2,"));
    cluster.apply(&job("queue", "parallelism: 2,"));
    running(&cluster, 5);
    let end = |pod: &Value| {
        cluster.try_kubectl(&["exec", pod["metadata"]["name"].as_str().unwrap(), "--", "sh", "-c", "echo 0 >/end"])
    };
    inside(&cluster, "job/queue", "(sleep 1; echo 0 >/end) >&- 2>&- &");
    running(&cluster, 4);
    converge(json!([[1, 1, 0], null]), || statuses(&cluster).remove(2));
    drain(&cluster, "a", "b");
    drain(&cluster, "b", "a");
    converge([[1, 0, 0], [2, 0, 0], [1, 1, 0]].map(|it| json!([it, null])), || statuses(&cluster));
    kubectl(&cluster, r#"patch cronjob/cron -p {"spec":{"suspend":true}}"#);
    running(&cluster, 4).iter().for_each(|pod| drop(end(pod)));
    converge([1, 2, 2].map(|count| json!([[0, count, 0], "Complete"])), || statuses(&cluster));
    assert_eq!(kubectl(&cluster, "get events").matches("Created pod:").count(), 5);
    delete_without_remains(&cluster, "cronjobs,jobs");
}

/// An admission policy holds the migrations in one phase, while the Jobs end in four ways.
#[test]
#[ignore = "slow: needs a Kubernetes cluster"]
fn a_job_ends_in_each_phase_as_without_a_migration() {
    let cluster = cluster();
    let next = |phase| format!("object.kind == 'PodMigration' && object.status.phase == '{phase}'");
    let hand_over = "object.kind == 'Pod' && [oldObject, object].map(it, it.metadata.ownerReferences[0].kind) == ['PodMigration', 'Job']";
    for (phase, refused) in [
        ("Preparing", next("Migrating")),
        ("Migrating", next("Switching")),
        ("Switching", next("Replacing")),
        ("Replacing", hand_over.to_owned()),
        ("Replacing", next("Succeeded")),
    ] {
        println!("{phase}, refusing {refused}");
        let (kind, name) =
            ("apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy", cluster.namespace());
        cluster.apply(&format!(
            "{{{kind}, metadata: {{name: {name}}}, spec: {{failurePolicy: Ignore, validations: [{{expression: \"!({refused})\"}}],
              matchConstraints: {{namespaceSelector: {{matchLabels: {{kubernetes.io/metadata.name: {name}}}}},
                resourceRules: [{{apiGroups: ['*'], apiVersions: ['*'], resources: [pods, podmigrations/status], operations: [UPDATE]}}]}}}}}}\n---
             {{{kind}Binding, metadata: {{name: {name}}}, spec: {{policyName: {name}, validationActions: [Deny]}}}}"
        ));
        kubectl(&cluster, "cordon b");
        let ends = ["completed", "deleted", "failed", "suspended"];
        cluster.apply(&ends.map(|end| job(end, "")).join("\n---\n"));
        let pods = running(&cluster, 4);
        kubectl(&cluster, "uncordon b");
        for (end, pod) in ends.iter().zip(&pods) {
            migrate(&cluster, end, &format!("podName: {}", pod["metadata"]["name"]));
        }
        crate::migration::await_migrations(&cluster, phase);
        for (pod, status) in [(&pods[0], 0), (&pods[2], 7)] {
            // The command may be killed with its container, and can't start during the transfer.
            let exec =
                format!("migd exec pod-{}/main sh -c 'echo started; echo {status} >/end' || :", pod["metadata"]["uid"]);
            wait_until("the program is told to exit", || cluster.sh("a", &exec).contains("started"));
        }
        kubectl(&cluster, "delete job/deleted");
        kubectl(&cluster, r#"patch job/suspended -p {"spec":{"suspend":true}}"#);
        kubectl(&cluster, "wait --timeout=1m --for=condition=Suspended job/suspended");
        kubectl(&cluster, &format!("delete validatingadmissionpolicy,validatingadmissionpolicybinding {name}"));
        kubectl(&cluster, "wait --timeout=2m --for=condition=Progressing=false podmigrations --all");
        converge("0 7", || kubectl(&cluster, "get pods -o jsonpath={..state.terminated.exitCode}{..state.running}"));
        let expected = [json!([[0, 1, 0], "Complete"]), json!([[0, 0, 1], "Failed"]), json!([[0, 0, 0], "Suspended"])];
        converge(expected, || statuses(&cluster));
        assert_eq!(kubectl(&cluster, "get events").matches("Created pod:").count(), 4);
        delete_without_remains(&cluster, "jobs,podmigrations");
        kubectl(&cluster, &format!("delete --raw /api/v1/namespaces/{name}/events"));
    }
}
