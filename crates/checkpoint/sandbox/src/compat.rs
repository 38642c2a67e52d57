//! Deprecated methods that were public in a release.

use crate::sandbox::Sandbox;

impl Sandbox {
    #[deprecated(note = "use `Sandbox::container`")]
    pub fn mount_root(
        &self,
        layers: &crate::container::root::Layers,
        files: &crate::container::files::StartFiles,
    ) -> checkpoint_model::error::Result<crate::container::root::ContainerRoot> {
        self.container(None).mount_root(layers, files)
    }

    #[deprecated(note = "use `Sandbox::container`")]
    pub fn replace_root(
        &self,
        root: crate::container::root::ContainerRoot,
    ) -> checkpoint_model::error::Result<crate::container::root::ContainerRoot> {
        self.container(None).replace_root(root)
    }
}
