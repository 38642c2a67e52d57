//! Lists a frozen job's fds and epoll watches with [`fd_tables`], without the sockets that equal the [`baseline`].
//!
//! If anything can't be read, the dump uses injected syscalls and fdinfo instead, and omits nothing.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::RawFd;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::external::{External, ExternalKey, FdKind};
use checkpoint_model::image::descriptors::{BaselineDifference, EpollWatch, Kind, TreeDescriptors};
use rustc_hash::{FxHashMap, FxHashSet};
use sys::fd_tables::{self, Descriptor, Id};
use sys::libc;

use crate::baseline::{self, BaselineEntry, Watch};
use crate::fd_query::{self, FdStatus};
use crate::job::Process;
use crate::kinds::index32;
use crate::preview::Preview;
use crate::scan::Scan;

/// With fewer fds, the pause gains too little for the time that loading the reader takes.
const DESCRIPTORS_MIN: usize = 128;

/// The source's side of the baseline.
#[derive(Debug)]
pub struct Incremental {
    reader: fd_tables::Reader,
    baseline: Vec<BaselineEntry>,
    /// Whether the dump must compare its result with a full scan.
    pub(crate) verifies: bool,
    /// The state of each entry, if the dump has omitted the unchanged ones.
    states: Option<Vec<State>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Changed,
    /// The fd is unchanged, and the watch hasn't been found yet.
    LacksWatch,
    Unchanged {
        watch: Option<Id>,
    },
}

/// The fds and watches that the image has to contain.
pub(crate) struct Listing {
    tables: Vec<Vec<Descriptor>>,
    epolls: Vec<(Id, Vec<fd_tables::Watch>)>,
    states: Vec<State>,
}

impl Incremental {
    /// Returns `None` for a job with few fds, or if the kernel's tables can't be read.
    pub fn new(processes: &[Process], verifies: bool) -> Option<Incremental> {
        if processes.iter().filter_map(|process| fd_query::open_count(process.pid)).sum::<usize>() < DESCRIPTORS_MIN {
            return None;
        }
        let reader = fd_tables::Reader::new()
            .inspect_err(|error| tracing::info!(%error, "can't read descriptor tables; the pause queries each fd"));
        Some(Incremental { reader: reader.ok()?, baseline: Vec::new(), verifies, states: None })
    }

    /// Makes the previewed sockets of a running job the baseline.
    pub fn set_baseline(&mut self, processes: &[Process], previews: &[Preview]) -> &[BaselineEntry] {
        self.baseline.clear();
        for &Process { process, pid } in processes {
            let own = previews.iter().filter(|preview| preview.process == process);
            let mut keys: FxHashMap<_, _> = own.clone().flat_map(|preview| &preview.slots).copied().collect();
            let mut watches = FxHashMap::default();
            for epoll in own.flat_map(|preview| &preview.epolls) {
                for &(number, events, data) in &epoll.watches {
                    if watches.insert(number, Watch { epoll: epoll.number, events, data }).is_some() {
                        keys.remove(&number);
                    }
                }
            }
            let entry = |Descriptor { number, close_on_exec, flags, .. }| {
                let (nonblocking, watch) = (flags & libc::O_NONBLOCK != 0, watches.get(&number).copied());
                Some(BaselineEntry { process, number, key: *keys.get(&number)?, close_on_exec, nonblocking, watch })
            };
            self.baseline.extend(self.reader.descriptors(pid).unwrap_or_default().into_iter().filter_map(entry));
        }
        self.baseline.sort_by_key(|entry| (entry.process, entry.number));
        &self.baseline
    }

    /// Lists the tables of a frozen job, each given by the processes that share it.
    pub(crate) fn list(&mut self, sharing: &[Vec<Process>], external: &dyn External) -> io::Result<Listing> {
        self.states = None;
        let mut states = vec![State::Changed; self.baseline.len()];
        let mut entry_of = FxHashMap::with_capacity_and_hasher(states.len(), rustc_hash::FxBuildHasher);
        let (mut tables, mut others) = (Vec::new(), Vec::new());
        for processes in sharing {
            let &[Process { process, pid }] = processes.as_slice() else {
                return Err(io::ErrorKind::Unsupported.into());
            };
            let table = self.reader.descriptors(pid)?;
            if table.len() != fd_query::open_count(pid).unwrap_or(0) {
                return Err(io::Error::other(format!("the fd count of process {process} differs from that in /proc")));
            }
            let mut index = self.baseline.partition_point(|entry| entry.process < process);
            for now in &table {
                let place = (process, now.number);
                index +=
                    self.baseline[index..].iter().take_while(|entry| (entry.process, entry.number) < place).count();
                match self.baseline.get(index).filter(|entry| is_equal(entry, process, now, external)) {
                    Some(entry) if *entry_of.entry(now.file).or_insert(index) == index => {
                        states[index] = entry.watch.map_or(State::Unchanged { watch: None }, |_| State::LacksWatch);
                    }
                    _ => others.push((process, *now)),
                }
            }
            tables.push(table);
        }
        // These sockets have a second fd.
        others.iter().filter_map(|(_, now)| entry_of.get(&now.file)).for_each(|index| states[*index] = State::Changed);
        let (mut epolls, mut visited) = (Vec::new(), FxHashSet::default());
        for (process, epoll) in others.iter().filter(|(_, now)| now.is_epoll && visited.insert(now.file)) {
            let watches = self.reader.watches(epoll)?;
            for &fd_tables::Watch { id, number, file, events, data, .. } in &watches {
                let Some(&index) = entry_of.get(&file) else { continue };
                let (entry, now) = (&self.baseline[index], Watch { epoll: epoll.number, events, data });
                let is_equal = (entry.process, entry.number, entry.watch) == (*process, number, Some(now));
                states[index] = match states[index] {
                    State::LacksWatch if is_equal => State::Unchanged { watch: Some(id) },
                    _ => State::Changed,
                };
            }
            epolls.push((epoll.file, watches));
        }
        entry_of.retain(|_, index| states[*index].is_unchanged());
        tables.iter_mut().for_each(|table| table.retain(|now| !entry_of.contains_key(&now.file)));
        Ok(Listing { tables, epolls, states })
    }

    /// Records that the image is built from `scan`, which was made from `listing`. Returns the watches of each epoll
    /// instance, by the index of its file.
    pub(crate) fn accept(&mut self, listing: Listing, scan: &Scan) -> FxHashMap<usize, Vec<EpollWatch>> {
        let entries = scan.tables.iter().flat_map(|table| &table.entries);
        let index_of: FxHashMap<Id, usize> =
            listing.tables.iter().flatten().zip(entries).map(|(now, entry)| (now.file, entry.file)).collect();
        // Like a full dump, this also drops the watches of files that the job no longer has open.
        let listed = |fd_tables::Watch { number, file, events, data, .. }| {
            Some(EpollWatch { number, file: index32(*index_of.get(&file)?), events, data })
        };
        let instance = |(file, watches): (Id, Vec<_>)| {
            Some((*index_of.get(&file)?, watches.into_iter().filter_map(listed).collect()))
        };
        self.states = Some(listing.states);
        listing.epolls.into_iter().filter_map(instance).collect()
    }

    /// How the latest dump relates to the baseline; `None` if it has omitted nothing.
    pub fn difference(&self) -> Option<BaselineDifference> {
        let states = (0..).zip(self.states.as_ref()?);
        let changed = Vec::from_iter(states.filter(|(_, state)| !state.is_unchanged()).map(|(index, _)| index));
        (changed.len() < self.baseline.len()).then_some(BaselineDifference { changed, pending: None })
    }

    /// See [`BaselineDifference::pending`].
    pub fn pending(&self) -> Option<Vec<u32>> {
        let edge_triggered = |(index, (entry, state)): (u32, (&BaselineEntry, &State))| match state {
            State::Unchanged { watch } if baseline::is_edge_triggered(entry.watch?.events) => Some((index, (*watch)?)),
            _ => None,
        };
        let all = (0..).zip(self.baseline.iter().zip(self.states.as_ref()?));
        let (indexes, watches): (Vec<_>, Vec<_>) = all.filter_map(edge_triggered).unzip();
        let pending = indexes.into_iter().zip(self.reader.are_pending(&watches).ok()?);
        Some(pending.filter_map(|(index, is_pending)| is_pending.then_some(index)).collect())
    }

    /// Compares an image, completed from the baseline, with the tables, flags, keys and watches of a full scan.
    pub fn verify(&self, image: &TreeDescriptors, full: &TreeDescriptors) -> Result<()> {
        let (tables, files) = (image.tables.clone(), image.files.clone());
        let mut image = TreeDescriptors { tables, files, ..TreeDescriptors::default() };
        let omitted = self.baseline.iter().zip(self.states.iter().flatten()).filter(|(_, state)| state.is_unchanged());
        baseline::expand(&mut image, &Vec::from_iter(omitted.map(|(entry, _)| *entry)))?;
        match facts(&image).symmetric_difference(&facts(full)).next() {
            None => Ok(()),
            Some(fact) => Err(Error::Image(format!("the incremental and the full dump differ in {fact:?}"))),
        }
    }
}

impl State {
    fn is_unchanged(self) -> bool {
        matches!(self, State::Unchanged { .. })
    }
}

impl Listing {
    pub fn statuses(&self) -> Vec<Vec<FdStatus>> {
        let status = |&Descriptor { number, close_on_exec, flags, socket, file, may_have_owner, .. }: &Descriptor| {
            FdStatus { number, close_on_exec, flags, socket, file: Some(file), may_have_owner }
        };
        self.tables.iter().map(|table| table.iter().map(status).collect()).collect()
    }
}

fn is_equal(entry: &BaselineEntry, process: u32, now: &Descriptor, external: &dyn External) -> bool {
    (entry.process, entry.number, entry.close_on_exec, entry.flags())
        == (process, now.number, now.close_on_exec, now.flags)
        && !now.may_have_owner
        && now.socket.and_then(|inode| external.key(FdKind::Socket, inode)) == Some(entry.key)
}

/// The index of a table, and an fd.
type Place = (usize, RawFd);

/// A part of an image that doesn't depend on the order of its files: each file is named by its first place.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fact {
    Descriptor { place: Place, file: Place, close_on_exec: bool, flags: i32, key: Option<ExternalKey> },
    Watch { epoll: Option<Place>, file: Option<Place>, number: RawFd, events: u32, data: u64 },
}

fn facts(image: &TreeDescriptors) -> BTreeSet<Fact> {
    let (mut facts, mut first) = (Vec::new(), vec![None; image.files.len()]);
    for (index, table) in image.tables.iter().enumerate() {
        for slot in &table.slots {
            let (place, open) = ((index, slot.number), &image.files[slot.file as usize]);
            let key = if let Kind::External(key) = open.kind { Some(key) } else { None };
            let file = *first[slot.file as usize].get_or_insert(place);
            facts.push(Fact::Descriptor { place, file, close_on_exec: slot.close_on_exec, flags: open.flags, key });
        }
    }
    for (open, &epoll) in image.files.iter().zip(&first) {
        let Kind::Epoll { watches } = &open.kind else { continue };
        for &EpollWatch { number, file, events, data } in watches {
            facts.push(Fact::Watch { epoll, file: first[file as usize], number, events, data });
        }
    }
    facts.into_iter().collect()
}
