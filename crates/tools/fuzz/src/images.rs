//! The fuzz targets for stack and process images, which are either decoded from the input or generated from it.

use std::net::IpAddr;

use checkpoint::{Offer, PREVIOUS_IMAGE_VERSION, TreeImage};
use netstack::{Config, Instant, Offload, Stack, StackImage};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::generate;
use crate::script::Script;
use crate::traffic::Subject;

/// Decodes like a migration target: images are packed, while offers, layouts and previews are plain MessagePack.
fn read<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    if codec::is_packed(bytes) { codec::from_slice(bytes).ok() } else { rmp_serde::from_slice(bytes).ok() }
}

/// Asserts that `value` round-trips through both encodings.
fn assert_round_trip<T: Serialize + DeserializeOwned>(value: &T) {
    let packed = codec::to_vec(value).expect("writing succeeds");
    let again: T = codec::from_slice(&packed).expect("reading succeeds");
    let plain = rmp_serde::to_vec_named(value).expect("writing succeeds");
    // Compare lengths only, because hash maps may be encoded in any order.
    assert_eq!(rmp_serde::to_vec_named(&again).expect("writing succeeds").len(), plain.len());
    let again: T = rmp_serde::from_slice(&plain).expect("reading succeeds");
    assert_eq!(codec::to_vec(&again).expect("writing succeeds").len(), packed.len());
}

/// If the first byte is 0, decodes the remaining bytes as an image. Otherwise generates an image from them.
fn decode_or_generate<T: DeserializeOwned>(data: &[u8]) -> Option<T> {
    let (&how, rest) = data.split_first()?;
    if how == 0 { read(rest) } else { generate::make(rest) }
}

fn image<T: Serialize + DeserializeOwned>(data: &[u8]) -> Option<T> {
    decode_or_generate(data).inspect(assert_round_trip)
}

/// Also converts the image to the previous version and back, which may fail but must not panic.
fn tree_image(data: &[u8]) -> Option<TreeImage> {
    TreeImage::from_bytes(&image::<TreeImage>(data)?.into_bytes(PREVIOUS_IMAGE_VERSION).ok()?).ok()
}

/// The encoding has one identity per path, so only an offer that has been through it is sure to round-trip.
fn offer(data: &[u8]) -> Option<Offer> {
    let encoded = rmp_serde::to_vec_named(&decode_or_generate::<Offer>(data)?).expect("writing succeeds");
    Offer::from_bytes(&encoded).ok().inspect(assert_round_trip)
}

fn run(image: StackImage, v6: bool, script: &[u8]) {
    let own: [IpAddr; 2] = [[10, 0, 0, 2].into(), "fd00::2".parse().expect("an address")];
    let config = Config { addresses: own.to_vec(), offload: Offload::NONE, foreign: true, ..Config::default() };
    let now = Instant::from_millis(5000);
    let Ok(stack) = Stack::thaw(image, now, config) else { return };
    let mut subject = Subject::new(stack, now, v6);
    subject.play(&mut Script::new(script));
}

/// Thaws a fuzzed stack image and, if it is accepted, sends traffic to the stack.
pub fn stack_image(data: &[u8]) {
    // The traffic script is at the end, so that it doesn't shift the offsets of the image's bytes.
    let (bytes, script) = data.split_at(data.len().saturating_sub(24));
    let v6 = script.first().is_some_and(|byte| byte & 1 != 0);
    if let Some(image) = image::<StackImage>(bytes) {
        run(image, v6, script);
    } else if let Some(image) = image::<StackImage>(data) {
        run(image, v6, &[]);
    }
}

/// Fuzzes the decoders of the process tree's image, layout, offer and preview.
pub fn checkpoint_image(data: &[u8]) {
    let Some((&kind, rest)) = data.split_first() else { return };
    match kind % 4 {
        0 => drop(tree_image(rest)),
        1 => drop(image::<checkpoint::Layout>(rest)),
        2 => drop(offer(rest)),
        _ => drop(image::<checkpoint::Preview>(rest)),
    }
}
