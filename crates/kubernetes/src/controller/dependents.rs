//! Passes the objects that a pod owns to the pod that replaces it. Kubernetes would delete them with the former one.

use k8s_openapi::api::core::v1::Pod;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::json;

const PAGE_SIZE: u32 = 100;

/// Parses `[GROUP/]VERSION/PLURAL`.
pub fn parse(text: &str) -> Result<ApiResource, &'static str> {
    let (version, plural) = text.rsplit_once('/').ok_or("expected [GROUP/]VERSION/PLURAL")?;
    let (group, version) = version.split_once('/').unwrap_or(("", version));
    Ok(ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, version, ""), plural))
}

/// Makes `heir` the owner in place of the pod with the UID `former`. Only metadata is read.
pub async fn pass_on(kube: &kube::Client, resources: &[ApiResource], former: &str, heir: &Pod) -> kube::Result<()> {
    for resource in resources {
        let api = Api::<DynamicObject>::namespaced_with(kube.clone(), &heir.namespace().unwrap_or_default(), resource);
        let mut next_page = Some(ListParams::default().limit(PAGE_SIZE));
        while let Some(selection) = next_page {
            let page = match api.list_metadata(&selection).await {
                // The cluster doesn't have this resource.
                Err(kube::Error::Api(status)) if status.code == 404 => break,
                page => page?,
            };
            for object in &page {
                let mut owners = object.owner_references().to_vec();
                let Some(owner) = owners.iter_mut().find(|owner| owner.uid == former) else { continue };
                (owner.name, owner.uid) = (heir.name_any(), heir.uid().unwrap_or_default());
                let patch =
                    json!({ "metadata": { "resourceVersion": object.resource_version(), "ownerReferences": owners } });
                api.patch_metadata(&object.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await?;
            }
            next_page = page.metadata.continue_.filter(|it| !it.is_empty()).map(|it| selection.continue_token(&it));
        }
    }
    Ok(())
}
