//! Keeps the rollout of a Deployment with a claim from hanging. Its new pod can't start while the old one has the volume.

use k8s_openapi::api::apps::v1::{Deployment, RollingUpdateDeployment};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::support::Mobility;
use super::validation;

/// Replaces the default strategy, and returns the warnings.
pub async fn prepare(kube: &kube::Client, namespace: &str, deployment: &mut Deployment) -> kube::Result<Vec<String>> {
    let Some(spec) = &mut deployment.spec else { return Ok(Vec::new()) };
    let claims = validation::claims(kube, namespace, spec.template.spec.as_ref()).await?;
    let Some((name, _)) = claims.iter().find(|(_, claim)| **claim == Mobility::Own) else { return Ok(Vec::new()) };
    let mut consequences = Vec::from_iter((spec.replicas > Some(1)).then_some("the other replicas won't start"));
    let (default, all) = (Some(IntOrString::String("25%".into())), Some(IntOrString::String("100%".into())));
    match spec.strategy.as_mut().and_then(|strategy| strategy.rolling_update.as_mut()) {
        Some(update) if update.max_surge == default && update.max_unavailable == default => {
            *update = RollingUpdateDeployment { max_surge: Some(IntOrString::Int(0)), max_unavailable: all };
            consequences.push("rollouts now stop the old pod first");
        }
        Some(RollingUpdateDeployment { max_unavailable: Some(IntOrString::Int(1..)), .. })
        | Some(RollingUpdateDeployment { max_surge: Some(IntOrString::Int(0)), .. }) => {}
        Some(update) if update.max_unavailable != all => {
            consequences.push("rollouts will hang; use the strategy Recreate")
        }
        _ => {}
    }
    Ok(consequences.into_iter().map(|it| format!("only one pod at a time can use claim {name}, so {it}")).collect())
}
