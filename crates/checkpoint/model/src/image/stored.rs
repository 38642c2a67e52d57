//! Converts between today's [`TreeImage`] and the [versions](crate::image) up to 8.
//!
//! Those versions keep five kinds of state in one encoded [`Extension`], which is listed among the sysctls under a name
//! that no sysctl has. Everything else is encoded as it is today.

use std::collections::BTreeMap;
use std::mem::take;

use serde::de::Error as _;
use serde::{Deserialize, Serialize};

use crate::image::descriptors::{BaselineDifference, UnannouncedReadiness};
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

#[cfg(test)]
mod tests {
    use serde_bytes::ByteBuf;

    use super::*;
    use crate::image::{ProcessImage, ProcessState};

    fn process(process: u32, state: ProcessState) -> ProcessImage {
        let name = ByteBuf::from("job");
        ProcessImage { process, parent: 1, group: 2, session: 2, terminal: None, name, exit_signal: 17, state }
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
    fn only_known_versions_are_read() {
        let read = |version| TreeImage::from_bytes(&codec::to_vec(&TreeImage { version, ..extended() }).unwrap());
        assert!((1..=VERSION).all(|version| read(version).is_ok()));
        assert!(read(0).is_err() && read(VERSION + 1).is_err());
    }
}
