//! Issues the webhooks' certificate, and gives it to the API server together with their secret paths. The chart has
//! neither, so that it always renders the same.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use serde_json::json;

use super::access::{FILES, secret_part};
use crate::controller::objects;

/// The chart creates it empty, so that the controller needs no access to other Secrets.
const SECRET: &str = "migd-certificate";
const SERVICE: &str = "migd-webhooks";
/// Helm or another tool may replace the configurations and empty the Secret at any time.
const INTERVAL: Duration = Duration::from_secs(10);

type Files = BTreeMap<String, ByteString>;

/// Returns the certificate and its key, and keeps the configurations complete from now on.
pub async fn start(kube: &kube::Client) -> anyhow::Result<[Vec<u8>; 2]> {
    let new = rcgen::generate_simple_self_signed([format!("{SERVICE}.{}.svc", kube.default_namespace())])?;
    let new = [new.cert.pem(), new.signing_key.serialize_pem()].map(|pem| ByteString(pem.into_bytes()));
    let files = agree(kube, FILES.map(str::to_owned).into_iter().zip(new).collect()).await?;
    let [certificate, key] =
        FILES.map(|name| files.get(name).cloned().with_context(|| format!("{SECRET} lacks {name}")));
    let pair = [certificate?.0, key?.0];
    complete(kube, &files).await?;
    let kube = kube.clone();
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let result = match agree(&kube, files.clone()).await {
                Ok(stored) if stored != files => {
                    tracing::error!("the Secret {SECRET} has another certificate; restarting");
                    std::process::exit(1);
                }
                Ok(_) => complete(&kube, &files).await,
                Err(error) => Err(error),
            };
            result.unwrap_or_else(|error| tracing::warn!(%error, "can't check the webhooks' configurations"));
        }
    });
    Ok(pair)
}

/// The content of the Secret, which gets the `proposed` one if it is empty.
async fn agree(kube: &kube::Client, proposed: Files) -> kube::Result<Files> {
    let api = Api::<Secret>::default_namespaced(kube.clone());
    loop {
        let secret = api.get(SECRET).await?;
        if let Some(files) = secret.data.as_ref().filter(|files| !files.is_empty()) {
            return Ok(files.clone());
        }
        unless_overtaken(objects::patch(&api, &secret, json!({ "data": proposed })).await)?;
    }
}

async fn complete(kube: &kube::Client, files: &Files) -> kube::Result<()> {
    for (kind, name) in [("Mutating", "migd"), ("Mutating", "zz-migd"), ("Validating", "migd")] {
        let kind = &format!("{kind}WebhookConfiguration");
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("admissionregistration.k8s.io", "v1", kind));
        let api = Api::<DynamicObject>::all_with(kube.clone(), &resource);
        if let Some(configuration) = api.get_opt(name).await? {
            let mut webhooks = configuration.data["webhooks"].clone();
            for webhook in webhooks.as_array_mut().into_iter().flatten() {
                let name = webhook["name"].as_str().unwrap_or_default().trim_end_matches(".migd.internal");
                let path = format!("/{name}/{}", secret_part(name, &files[FILES[1]].0));
                webhook["clientConfig"]["service"]["path"] = path.into();
                webhook["clientConfig"]["caBundle"] = json!(files[FILES[0]]);
            }
            if webhooks != configuration.data["webhooks"] {
                unless_overtaken(objects::patch(&api, &configuration, json!({ "webhooks": webhooks })).await)?;
            }
        }
    }
    Ok(())
}

/// The other replica makes the same changes.
fn unless_overtaken(result: kube::Result<()>) -> kube::Result<()> {
    match result {
        Err(kube::Error::Api(status)) if status.is_conflict() => Ok(()),
        result => result,
    }
}
