//! The bounds on an image, which keep a bad one from exhausting a node's disk or memory.

/// The largest layer that a store accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The size of a layer, both as a blob and uncompressed. The default is 64 GiB.
    pub layer_bytes: u64,
    /// The number of entries in a layer, including implicit parent directories. The default is 2,000,000.
    pub layer_entries: u64,
}

impl Limits {
    /// The number of layers in an image.
    pub(crate) const LAYERS: usize = 127;
    /// The size of an image's config or manifest.
    pub const CONFIG_BYTES: usize = 4 << 20;
    /// The length of a path in a layer.
    pub(crate) const PATH_BYTES: usize = 4095;
    /// The number of components of a path in a layer.
    pub(crate) const PATH_DEPTH: usize = 255;
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { layer_bytes: 64 << 30, layer_entries: 2_000_000 }
    }
}
