//! Checks the Helm chart without a cluster, and the names that earlier releases exported.

use std::path::PathBuf;

use serde_json::Value;

fn chart() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../packaging/helm/migd")
}

fn yaml(file: &str) -> Value {
    serde_saphyr::from_str(&std::fs::read_to_string(chart().join(file)).unwrap()).unwrap()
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

/// These tests need Helm.
mod rendered {
    use std::process::{Command, Output};

    use k8s_openapi::api::core::v1::PodSpec;
    use k8s_openapi::api::rbac::v1::PolicyRule;
    use serde_json::Value;

    const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures");

    fn helm(arguments: &[&str]) -> Output {
        Command::new("helm").args(arguments).arg(super::chart()).output().expect("Helm is installed (make helm)")
    }

    fn render(values: &[&str]) -> Vec<Value> {
        let output = helm(&[&["template", "migd"], values].concat());
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        serde_saphyr::from_multiple(&String::from_utf8(output.stdout).unwrap()).unwrap()
    }

    #[test]
    fn it_renders_the_same_twice() {
        assert_eq!(render(&[]), render(&[]));
    }

    #[test]
    fn only_gke_gets_a_quota() {
        let has_quota = |version| render(&["--kube-version", version]).iter().any(|it| it["kind"] == "ResourceQuota");
        assert_eq!(["v1.33.1", "v1.33.1-gke.100"].map(has_quota), [false, true]);
    }

    #[test]
    fn the_program_accepts_the_commands_of_all_containers() {
        let values =
            "--set=cpuBaseline=x86-64-v2,store.nodeLabel=stable,daemon.replicas=5,image.repository=example/migd";
        let objects = render(&[values]);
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
        let objects = render(&[]);
        let rules: Vec<_> = objects.iter().filter_map(|object| object["rules"].as_array()).flatten().collect();
        assert!(!rules.is_empty());
        for rule in rules {
            assert!(!rule.to_string().contains('*'), "{rule}");
            let rule: PolicyRule = serde_json::from_value(rule.clone()).unwrap();
            let has_secrets = rule.resources.iter().flatten().any(|resource| resource == "secrets");
            assert!(!has_secrets || rule.resource_names.is_some() || rule.verbs == ["create"], "{rule:?}");
        }
    }

    #[test]
    fn the_values_of_earlier_releases_keep_their_effect() {
        for release in ["0.4.0", "0.5.0"] {
            check_values(&format!("{FIXTURES}/{release}/kubernetes"));
        }
    }

    fn check_values(directory: &str) {
        let objects = render(&["--values", &format!("{directory}/values.yaml")]);
        let installed = std::fs::read_to_string(format!("{directory}/installed.yaml")).unwrap();
        // The fields that the values set, and those that an upgrade can't change.
        let of_object =
            "handler overhead scheduling provisioner reclaimPolicy spec/attachRequired spec/selector spec/replicas";
        let of_pod =
            "imagePullSecrets tolerations containers/0/image containers/0/imagePullPolicy containers/0/resources";
        let command =
            |object: &Value| object["spec"]["template"]["spec"]["containers"][0]["command"].as_array().cloned();
        for old in serde_saphyr::from_multiple::<Value>(&installed).unwrap() {
            let (kind, name) = (&old["kind"], &old["metadata"]["name"]);
            let new = objects.iter().find(|new| (&new["kind"], &new["metadata"]["name"]) == (kind, name));
            let new = new.unwrap_or_else(|| panic!("the chart lacks {kind} {name}"));
            for (parent, fields) in [("", of_object), ("/spec/template/spec", of_pod)] {
                for path in fields.split(' ').map(|field| format!("{parent}/{field}")) {
                    assert_eq!(new.pointer(&path), old.pointer(&path), "{path} of {kind} {name}");
                }
            }
            for word in command(&old).unwrap_or_default() {
                assert!(command(new).unwrap().contains(&word), "{kind} {name} lacks {word}");
            }
        }
    }
}
