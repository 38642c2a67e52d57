//! Deprecated methods that were public in a release.

use checkpoint_model::error::Result;

use crate::mounts::Mount;
use crate::name_server::NameServer;
use crate::sandbox::{Sandbox, SandboxSpec};

impl Sandbox {
    #[deprecated(note = "use `Sandbox::new`")]
    pub fn create(spec: SandboxSpec) -> Result<Sandbox> {
        Sandbox::new(spec, &[], None)
    }

    #[deprecated(note = "use `Sandbox::new`")]
    pub fn create_with_mounts(spec: SandboxSpec, mounts: &[Mount]) -> Result<Sandbox> {
        Sandbox::new(spec, mounts, None)
    }

    #[deprecated(note = "use `Sandbox::new`")]
    pub fn create_with_name_server(spec: SandboxSpec, mounts: &[Mount], server: NameServer) -> Result<Sandbox> {
        Sandbox::new(spec, mounts, Some(server))
    }

    #[deprecated(note = "use `Sandbox::container`")]
    pub fn mount_root(
        &self,
        layers: &crate::container::root::Layers,
        files: &crate::container::files::StartFiles,
    ) -> Result<crate::container::root::ContainerRoot> {
        self.container(None).mount_root(layers, files)
    }

    #[deprecated(note = "use `Sandbox::container`")]
    pub fn replace_root(
        &self,
        root: crate::container::root::ContainerRoot,
    ) -> Result<crate::container::root::ContainerRoot> {
        self.container(None).replace_root(root)
    }
}
