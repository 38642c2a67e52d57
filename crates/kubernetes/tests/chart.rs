//! Checks the Helm chart without a cluster. The checks of its output need Helm, and say so if they are skipped.

use std::path::PathBuf;
use std::process::{Command, Output};

use k8s_openapi::api::core::v1::PodSpec;
use k8s_openapi::api::rbac::v1::PolicyRule;
use serde_json::Value;

const REQUIRED: &str = "--set=network.podCIDRs={10.244.0.0/16}";

fn chart() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../packaging/helm/migd")
}

fn yaml(file: &str) -> Value {
    serde_saphyr::from_str(&std::fs::read_to_string(chart().join(file)).unwrap()).unwrap()
}

/// `None` if Helm is not installed.
fn helm(arguments: &[&str]) -> Option<Output> {
    let output = Command::new("helm").args(arguments).arg(chart()).output();
    output.inspect_err(|error| eprintln!("skipped, because Helm can't be run: {error}")).ok()
}

fn render(values: &[&str]) -> Option<Vec<Value>> {
    let output = helm(&[&["template", "migd", REQUIRED], values].concat())?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Some(serde_saphyr::from_multiple(&String::from_utf8(output.stdout).unwrap()).unwrap())
}

#[test]
fn the_chart_has_the_version_of_the_programs() {
    let chart = yaml("Chart.yaml");
    assert_eq!([&chart["version"], &chart["appVersion"]], [env!("CARGO_PKG_VERSION"); 2]);
}

#[test]
fn every_value_that_a_template_uses_has_a_default() {
    let values = yaml("values.yaml");
    for template in std::fs::read_dir(chart().join("templates")).unwrap() {
        let path = template.unwrap().path();
        let text = std::fs::read_to_string(&path).unwrap();
        for rest in text.split(".Values.").skip(1) {
            let name = rest.split(|c: char| !c.is_alphanumeric() && c != '.').next().unwrap();
            let has_default = values.pointer(&format!("/{}", name.replace('.', "/"))).is_some();
            let is_computed = text.contains(&format!("set .Values {name:?}"));
            assert!(has_default || is_computed, "{} uses .Values.{name}", path.display());
        }
    }
}

#[test]
fn the_pod_ranges_are_required() {
    let Some(output) = helm(&["template", "migd"]) else { return };
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("set network.podCIDRs"));
}

#[test]
fn the_program_accepts_the_commands_of_all_containers() {
    let values = "--set=cpuBaseline=x86-64-v2,store.nodeLabel=stable,daemon.replicas=5,image.repository=example/migd";
    let Some(objects) = render(&[values]) else { return };
    let pods = objects.iter().filter_map(|object| object.pointer("/spec/template/spec"));
    let pods = pods.map(|pod| serde_json::from_value::<PodSpec>(pod.clone()).unwrap());
    let containers: Vec<_> = pods.flat_map(|pod| pod.containers).collect();
    assert!(containers.iter().any(|container| container.name == "agent"));
    for container in containers {
        assert_eq!(container.image.unwrap(), concat!("example/migd:", env!("CARGO_PKG_VERSION")));
        let words = [container.command.unwrap(), container.args.unwrap_or_default()].concat();
        assert_eq!(words[0], "migd-kubernetes");
        let output =
            Command::new(env!("CARGO_BIN_EXE_migd-kubernetes")).args(&words[1..]).arg("--help").output().unwrap();
        assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
fn no_role_has_wildcards_or_reads_other_secrets() {
    let Some(objects) = render(&[]) else { return };
    let rules: Vec<_> = objects.iter().filter_map(|object| object["rules"].as_array()).flatten().collect();
    assert!(!rules.is_empty());
    for rule in rules {
        assert!(!rule.to_string().contains('*'), "{rule}");
        let rule: PolicyRule = serde_json::from_value(rule.clone()).unwrap();
        let has_secrets = rule.resources.iter().flatten().any(|resource| resource == "secrets");
        assert!(!has_secrets || rule.resource_names.is_some() || rule.verbs == ["create"], "{rule:?}");
    }
}
