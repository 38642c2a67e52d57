//! The state that image version 8 has added.
//!
//! Callers can construct a [`checkpoint_model::image::TreeImage`] and its parts, so those can't get new fields. This state is stored as
//! one entry of [`checkpoint_model::image::TreeImage::settings`] instead, under a name that no sysctl has.

use std::collections::BTreeMap;

use checkpoint_descriptors::baseline::Difference;
use checkpoint_descriptors::readiness::Unannounced;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::EXTENSION;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// See the module documentation.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Extension {
    /// The AppArmor labels of the confined threads, by PID and TID.
    pub profiles: BTreeMap<u32, BTreeMap<u32, String>>,
    /// The semaphore adjustments that aren't zero.
    pub adjustments: Vec<Adjustment>,
    /// By PID, the threads that the image omits because their early images are still valid.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unchanged_threads: BTreeMap<u32, Vec<u32>>,
    /// Set if the image omits the descriptors of unchanged sockets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sockets: Option<Difference>,
    /// Set in the checking mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub readiness: Option<Unannounced>,
}

/// The amount that the exit of a process adds to a System V semaphore (`SEM_UNDO`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Adjustment {
    pub process: u32,
    /// The ID of the semaphore's set, and its index there.
    pub set: i32,
    pub index: u16,
    /// The semaphore's value.
    pub value: i16,
    pub amount: i16,
}

impl Extension {
    /// Adds the entry to an image's settings, unless it would be empty.
    pub fn store(&self, settings: &mut Vec<(String, ByteBuf)>) -> Result<()> {
        if *self != Extension::default() {
            let bytes = codec::to_vec(self).map_err(|error| Error::Image(error.to_string()))?;
            settings.push((EXTENSION.to_owned(), bytes.into()));
        }
        Ok(())
    }

    /// Removes the entry from an image's settings.
    pub fn take(settings: &mut Vec<(String, ByteBuf)>) -> Result<Extension> {
        let Some(index) = settings.iter().position(|(name, _)| name == EXTENSION) else {
            return Ok(Extension::default());
        };
        codec::from_slice(&settings.remove(index).1).map_err(|error| Error::Image(error.to_string()))
    }
}
