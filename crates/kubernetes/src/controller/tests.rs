//! The objects of a controller of release 0.4.0 keep their meaning.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use kube::{CustomResourceExt, Resource, ResourceExt};
use serde::Deserialize;
use serde_json::{Value, json};

use super::plan::Membership;
use super::pods;
use super::resource::{Phase, PodMigration};
use crate::binding::Role::{Holder, Observer};
use crate::binding::{Binding, FINISHED_ANNOTATION, POD_LABEL};
use crate::fixtures::stored;
use crate::hooks::{self, Action, Moment};

const DEFINITION: &str = include_str!("../../../../packaging/helm/migd/crds/podmigrations.yaml");

/// One moment of a migration.
#[derive(Deserialize)]
struct Recorded {
    migration: PodMigration,
    /// In the order of their creation.
    pods: Vec<Pod>,
    job: Job,
}

#[derive(Deserialize)]
struct Job {
    labels: BTreeMap<String, String>,
}

/// Asserts that `new` has all of `old`, and that the API server would neither prune nor reject a field.
fn assert_kept(new: &Value, old: &Value, schema: &Value) {
    assert!(schema.is_object(), "the schema lacks the field with {old}");
    assert!(schema["enum"].as_array().is_none_or(|allowed| allowed.contains(old)), "the schema rejects {old}");
    for field in schema["required"].as_array().into_iter().flatten() {
        assert!(old.get(field.as_str().unwrap()).is_some(), "the schema requires {field}");
    }
    match old {
        Value::Object(old) => old.iter().for_each(|(key, old)| assert_kept(&new[key], old, &schema["properties"][key])),
        Value::Array(old) => old.iter().enumerate().for_each(|(at, old)| assert_kept(&new[at], old, &schema["items"])),
        _ => assert_eq!(new, old),
    }
}

/// With `UPDATE_REFERENCE=1`, it writes the file.
#[test]
fn the_chart_has_the_reference_definition() {
    let derived = PodMigration::crd();
    if std::env::var_os("UPDATE_REFERENCE").is_some() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/helm/migd/crds/podmigrations.yaml");
        let header = "# Generated from crates/kubernetes/src/controller/resource.rs by `make reference`.";
        return std::fs::write(path, format!("{header}\n{}", serde_saphyr::to_string(&derived).unwrap())).unwrap();
    }
    assert_eq!(serde_saphyr::from_str::<Value>(DEFINITION).unwrap(), json!(derived), "run: make reference");
}

#[test]
fn a_migration_of_an_earlier_release_loses_no_field() {
    let definition: Value = serde_saphyr::from_str(DEFINITION).unwrap();
    let version = definition["spec"]["versions"].as_array().unwrap().iter().find(|it| it["name"] == "v1alpha1");
    let schema = &version.unwrap()["schema"]["openAPIV3Schema"]["properties"];
    for recorded in stored::<BTreeMap<String, Value>>("migrations").flat_map(BTreeMap::into_values) {
        let old = &recorded["migration"];
        assert_eq!(old["apiVersion"], json!(PodMigration::api_version(&())));
        let new = json!(PodMigration::deserialize(old).unwrap());
        for part in ["spec", "status"] {
            assert_kept(&new[part], &old[part], &schema[part]);
        }
    }
}

#[test]
fn the_pods_of_earlier_releases_keep_their_roles_in_each_phase() {
    // Release 0.5 binds the successor only after it has recorded the successor's UID.
    stored("migrations").zip([Some(Observer), None]).for_each(|(all, successor)| check_roles(all, successor));
}

fn check_roles(all: BTreeMap<String, Recorded>, successor: Option<crate::binding::Role>) {
    for (moment, phase, roles) in [
        ("bare Gated", Phase::Preparing, vec![Some(Holder), None]),
        ("bare Migrating", Phase::Migrating, vec![Some(Holder), Some(Observer)]),
        ("bare Switching", Phase::Switching, vec![Some(Observer), Some(Holder)]),
        ("bare Replacing", Phase::Replacing, vec![Some(Holder), successor]),
        ("bare Finishing", Phase::Finishing, vec![Some(Observer), Some(Holder)]),
        ("bare Succeeded", Phase::Succeeded, vec![Some(Holder)]),
        ("pinned Aborting", Phase::Aborting, vec![Some(Holder), Some(Observer)]),
        ("pinned Failed", Phase::Failed, vec![Some(Holder)]),
    ] {
        let Recorded { migration, pods, job } = &all[moment];
        assert_eq!((migration.phase(), migration.has_finalizer(), pods.len()), (phase, true, roles.len()), "{moment}");
        let (status, binding) = (migration.status.as_ref().unwrap(), Binding::of(&job.labels).unwrap());
        for (pod, role) in pods.iter().zip(roles) {
            let (state, (own, continued)) = (pods::state(pod, Membership::This), pods::jobs(&pod.metadata));
            assert_eq!(binding.role(&state.uid), role, "{moment}");
            assert_eq!(
                (state.is_observer, state.is_gated),
                (role != Some(Holder), role.is_none() && moment == "bare Gated"),
                "{moment}"
            );
            assert_eq!(state.is_owned_by_migration, pod.metadata.name == status.clone_name, "{moment}");
            assert_eq!(continued.or(Some(&own)), status.job.as_ref(), "{moment}");
            assert_eq!(pod.labels().get(pods::MIGRATION_LABEL), migration.metadata.uid.as_ref(), "{moment}");
            assert_eq!(job.labels[POD_LABEL] == format!("default/{}", pod.name_any()), role == Some(Holder));
            assert!(state.has_runtime_class && state.labels.contains_key(pods::CLASS_LABEL), "{moment}");
        }
    }
}

#[test]
fn a_clone_of_an_earlier_release_keeps_its_hooks_and_its_original_placement() {
    stored("migrations").for_each(check_clone);
}

fn check_clone(all: BTreeMap<String, Recorded>) {
    let recorded = &all["bare Switching"];
    let clone = &recorded.pods[1];
    assert_eq!(clone.annotations()[FINISHED_ANNOTATION], r#"{"init":0}"#);
    let successor = pods::successor_of(clone, json!(clone.spec), &recorded.migration);
    assert!(successor["spec"]["affinity"]["nodeAffinity"].is_null(), "{successor}");

    let lifecycle = clone.spec.as_ref().unwrap().containers[0].lifecycle.clone().unwrap();
    let decoded = [lifecycle.post_start, lifecycle.pre_stop].map(|hook| hooks::decode(&hook?.exec?.command?));
    let request = Action::HttpGet { port: 80, path: "/quit".into(), headers: vec!["A: b".into()] };
    assert_eq!(decoded, [(Moment::PostStart, Action::Exec(vec!["true".into()])), (Moment::PreStop, request)].map(Some));
}
