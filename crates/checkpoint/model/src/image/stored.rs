//! The encoded forms that differ from the image's types.
//!
//! The [versions](crate::image) up to 8 keep five kinds of state in one encoded [`Extension`], which is listed among the
//! sysctls under a name that no sysctl has. [`upgrade`] and [`downgrade`] convert them.
//!
//! A [`Layout`] is also sent alone, without a version, so it has only one form. That lists three rare properties of
//! processes and shared objects in separate tables.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::image::descriptors::{BaselineDifference, UnannouncedReadiness};
use crate::image::layout::{Layout, ProcessLayout, SharedObject, Zombie};
use crate::image::namespaces::Namespaces;
use crate::image::sysv::SemaphoreAdjustment;
use crate::image::{LiveProcess, PREVIOUS_VERSION, TreeImage, VERSION};

const EXTENSION_SYSCTL: &str = "@extension";

/// The maps are keyed by PID.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Extension {
    profiles: BTreeMap<u32, BTreeMap<u32, String>>,
    adjustments: Vec<Adjustment>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    unchanged_threads: BTreeMap<u32, Vec<u32>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sockets: Option<BaselineDifference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    readiness: Option<UnannouncedReadiness>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Adjustment {
    process: u32,
    set: i32,
    index: u16,
    value: i16,
    amount: i16,
}

/// Converts an image of an earlier version that has just been decoded.
pub(crate) fn upgrade(image: &mut TreeImage) -> Result<(), codec::Error> {
    image.version = VERSION;
    let Some(index) = image.sysctls.iter().position(|(name, _)| name == EXTENSION_SYSCTL) else { return Ok(()) };
    let Extension { profiles, adjustments, unchanged_threads, sockets, readiness } =
        codec::from_slice(&image.sysctls.remove(index).1)?;
    (image.descriptors.baseline, image.descriptors.readiness) = (sockets, readiness);
    let mut living = BTreeMap::from_iter(image.living_mut());
    for (process, labels) in profiles {
        find(&mut living, process)?.apparmor_labels = labels;
    }
    for Adjustment { process, set, index, value, amount } in adjustments {
        find(&mut living, process)?.semaphore_adjustments.push(SemaphoreAdjustment { set, index, value, amount });
    }
    for (process, threads) in unchanged_threads {
        find(&mut living, process)?.unchanged_threads = threads;
    }
    Ok(())
}

fn find<'a>(
    living: &'a mut BTreeMap<u32, &mut LiveProcess>,
    process: u32,
) -> Result<&'a mut LiveProcess, codec::Error> {
    let live = living.get_mut(&process).map(|live| &mut **live);
    live.ok_or_else(|| codec::Error::custom(format!("it has state of process {process}, but not that process")))
}

/// Converts an image that is about to be encoded to [`PREVIOUS_VERSION`]. The fields that this empties are then omitted.
pub(crate) fn downgrade(image: &mut TreeImage) -> Result<(), codec::Error> {
    image.version = PREVIOUS_VERSION;
    let (sockets, readiness) = (image.descriptors.baseline.take(), image.descriptors.readiness.take());
    let mut extension = Extension { sockets, readiness, ..Extension::default() };
    for (process, live) in image.living_mut() {
        if !live.apparmor_labels.is_empty() {
            extension.profiles.insert(process, take(&mut live.apparmor_labels));
        }
        for SemaphoreAdjustment { set, index, value, amount } in take(&mut live.semaphore_adjustments) {
            extension.adjustments.push(Adjustment { process, set, index, value, amount });
        }
        if !live.unchanged_threads.is_empty() {
            extension.unchanged_threads.insert(process, take(&mut live.unchanged_threads));
        }
    }
    if extension != Extension::default() {
        image.sysctls.push((EXTENSION_SYSCTL.to_owned(), codec::to_vec(&extension)?.into()));
    }
    Ok(())
}

#[derive(Serialize, Deserialize)]
struct StoredLayout<'a> {
    processes: Cow<'a, [ProcessLayout]>,
    objects: Cow<'a, [SharedObject]>,
    #[serde(default)]
    namespaces: Cow<'a, Namespaces>,
    /// By PID.
    #[serde(default)]
    exit_signals: Vec<(u32, i32)>,
    /// The IDs of objects.
    #[serde(default)]
    unmapped: BTreeSet<u32>,
    #[serde(default)]
    zombies: Cow<'a, [Zombie]>,
    /// Page sizes by the ID of the object.
    #[serde(default)]
    huge_objects: Vec<(u32, u64)>,
}

impl Serialize for Layout {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Layout { processes, objects, namespaces, zombies } = self;
        let stored = StoredLayout {
            processes: processes.into(),
            objects: objects.into(),
            namespaces: Cow::Borrowed(namespaces),
            exit_signals: processes.iter().filter_map(|next| Some((next.process, next.exit_signal?))).collect(),
            unmapped: objects.iter().filter(|object| object.was_unmapped).map(|object| object.id).collect(),
            zombies: zombies.into(),
            huge_objects: objects.iter().filter_map(|object| Some((object.id, object.huge_page_size?))).collect(),
        };
        stored.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Layout {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let StoredLayout { processes, objects, namespaces, exit_signals, unmapped, zombies, huge_objects } =
            StoredLayout::deserialize(deserializer)?;
        let (mut processes, mut objects) = (processes.into_owned(), objects.into_owned());
        let (exit_signals, page_sizes) = (BTreeMap::from_iter(exit_signals), BTreeMap::from_iter(huge_objects));
        for process in &mut processes {
            process.exit_signal = exit_signals.get(&process.process).copied();
        }
        for object in &mut objects {
            object.huge_page_size = page_sizes.get(&object.id).copied();
            object.was_unmapped = unmapped.contains(&object.id);
        }
        Ok(Layout { processes, objects, namespaces: namespaces.into_owned(), zombies: zombies.into_owned() })
    }
}

#[cfg(test)]
mod tests {
    use serde_bytes::ByteBuf;

    use super::*;
    use crate::image::layout::ObjectKind;
    use crate::image::{ProcessImage, ProcessState};
    use crate::ranges::SpanSet;

    fn process(process: u32, state: ProcessState) -> ProcessImage {
        let name = ByteBuf::from("job");
        ProcessImage {
            process,
            parent: 1,
            group: 2,
            session: 2,
            terminal: None,
            name,
            exit_signal: 17,
            account: None,
            state,
        }
    }

    /// An image with each kind of state that an [`Extension`] holds.
    fn extended() -> TreeImage {
        let adjustment = |index| SemaphoreAdjustment { set: 5, index, value: 1, amount: -1 };
        let live = LiveProcess {
            apparmor_labels: [(4, "web (enforce)".to_owned())].into(),
            semaphore_adjustments: vec![adjustment(0), adjustment(1)],
            unchanged_threads: vec![5, 6],
            ..LiveProcess::default()
        };
        let mut image = TreeImage {
            version: VERSION,
            processes: vec![
                process(2, ProcessState::Alive(Box::default())),
                process(3, ProcessState::Zombie { status: 0 }),
                process(4, ProcessState::Alive(Box::new(live))),
            ],
            sysctls: vec![("net/core/somaxconn".to_owned(), ByteBuf::from("9\n"))],
            ..TreeImage::default()
        };
        image.descriptors.baseline = Some(BaselineDifference { changed: vec![7], pending: Some(vec![8]) });
        image.descriptors.readiness = Some([((4, 3, 9), 1)].into());
        image
    }

    #[test]
    fn an_image_survives_both_versions() {
        for readable in [PREVIOUS_VERSION, VERSION, VERSION + 1] {
            assert_eq!(TreeImage::from_bytes(&extended().into_bytes(readable).unwrap()).unwrap(), extended());
        }
    }

    /// These types have the field names of release 0.5's reader, which would skip any other field silently.
    #[test]
    fn the_previous_release_finds_all_state() {
        #[derive(Deserialize)]
        struct Image {
            version: u32,
            settings: Vec<(String, ByteBuf)>,
        }
        #[derive(Deserialize)]
        struct Extension {
            profiles: BTreeMap<u32, BTreeMap<u32, String>>,
            adjustments: Vec<Adjustment>,
            unchanged_threads: BTreeMap<u32, Vec<u32>>,
            sockets: Option<Difference>,
            readiness: Option<Unannounced>,
        }
        #[derive(Deserialize)]
        struct Difference {
            changed: Vec<u32>,
            pending: Option<Vec<u32>>,
        }
        #[derive(Deserialize)]
        struct Unannounced(BTreeMap<(u32, i32, i32), i16>);

        let image: Image = codec::from_slice(&extended().into_bytes(PREVIOUS_VERSION).unwrap()).unwrap();
        let [_, (name, value)] = &image.settings[..] else { panic!("{:?}", image.settings) };
        assert_eq!((image.version, name.as_str()), (8, "@extension"));
        let extension: Extension = codec::from_slice(value).unwrap();
        assert_eq!(extension.profiles, [(4, [(4, "web (enforce)".to_owned())].into())].into());
        assert_eq!(
            extension.adjustments,
            [0, 1].map(|index| Adjustment { process: 4, set: 5, index, value: 1, amount: -1 })
        );
        assert_eq!(extension.unchanged_threads, [(4, vec![5, 6])].into());
        let Difference { changed, pending } = extension.sockets.unwrap();
        assert_eq!((changed, pending), (vec![7], Some(vec![8])));
        assert_eq!(extension.readiness.unwrap().0, [((4, 3, 9), 1)].into());
    }

    #[test]
    fn the_extension_appears_only_where_it_is_needed() {
        let has_extension = |image: TreeImage, readable| {
            let raw: TreeImage = codec::from_slice(&image.into_bytes(readable).unwrap()).unwrap();
            raw.sysctls.iter().any(|(name, _)| name == EXTENSION_SYSCTL)
        };
        assert!(!has_extension(extended(), VERSION));
        assert!(!has_extension(TreeImage { version: VERSION, ..TreeImage::default() }, PREVIOUS_VERSION));
    }

    #[test]
    fn state_without_its_process_is_rejected() {
        let mut image = extended();
        downgrade(&mut image).unwrap();
        image.processes.pop();
        let error = TreeImage::from_bytes(&codec::to_vec(&image).unwrap()).unwrap_err();
        assert!(error.to_string().contains("process 4"), "{error}");
    }

    #[test]
    fn a_layout_keeps_its_rare_properties_in_tables() {
        #[derive(Debug, PartialEq, Deserialize)]
        struct Tables {
            exit_signals: Vec<(u32, i32)>,
            unmapped: Vec<u32>,
            huge_objects: Vec<(u32, u64)>,
        }
        let process = |process, exit_signal| ProcessLayout { process, exit_signal, ..ProcessLayout::default() };
        let object = |id, huge_page_size, was_unmapped| SharedObject {
            segment_bytes: None,
            id,
            kind: ObjectKind::Anonymous,
            device: (0, 1),
            inode: 7,
            size: 0,
            seals: 0,
            discards: SpanSet::new(),
            huge_page_size,
            was_unmapped,
        };
        let layout = Layout {
            processes: vec![process(2, None), process(3, Some(0))],
            objects: vec![object(0, None, true), object(1, Some(2 << 20), false)],
            ..Layout::default()
        };
        let bytes = rmp_serde::to_vec_named(&layout).unwrap();
        let tables = Tables { exit_signals: vec![(3, 0)], unmapped: vec![0], huge_objects: vec![(1, 2 << 20)] };
        assert_eq!(rmp_serde::from_slice::<Tables>(&bytes).unwrap(), tables);
        assert_eq!(Layout::from_bytes(&bytes).unwrap(), layout);
        assert_eq!(codec::from_slice::<Layout>(&codec::to_vec(&layout).unwrap()).unwrap(), layout);
    }

    #[test]
    fn only_known_versions_are_read() {
        let read = |version| TreeImage::from_bytes(&codec::to_vec(&TreeImage { version, ..extended() }).unwrap());
        assert!((1..=VERSION).all(|version| read(version).is_ok()));
        assert!(read(0).is_err() && read(VERSION + 1).is_err());
    }
}
