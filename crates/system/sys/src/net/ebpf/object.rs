//! Turns a compiled object into maps and programs.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use aya_obj::generated::bpf_attach_type::{self, *};
use aya_obj::generated::bpf_cmd::BPF_BTF_LOAD;
use aya_obj::generated::bpf_map_type::BPF_MAP_TYPE_SK_STORAGE;
use aya_obj::generated::bpf_prog_type::{self, *};
use aya_obj::generated::{BPF_CALL, BPF_JMP, BPF_PSEUDO_KFUNC_CALL};
use aya_obj::{EbpfSectionKind, ProgramSection};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::map::{Definition, Map, RawMap};
use super::program::{Classifier, Filter, Link, Program};
use super::ring::Ring;
use super::shared::Shared;
use super::syscall::{address, create, number};

/// The helper number by which a program calls the function of [`Loader::link_function`].
const KERNEL_FUNCTION: i32 = i32::MAX;

/// `struct address` of packet.h. The default equals no address.
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Address {
    family: i32,
    octets: [u8; 16],
}

impl Address {
    /// The address as the standard library has it.
    pub fn ip(self) -> IpAddr {
        let [a, b, c, d, ..] = self.octets;
        if self.family == libc::AF_INET { [a, b, c, d].into() } else { self.octets.into() }
    }
}

impl<T: Into<IpAddr>> From<T> for Address {
    fn from(address: T) -> Address {
        match address.into() {
            IpAddr::V4(v4) => Address { family: libc::AF_INET, octets: (u128::from(v4.to_bits()) << 96).to_be_bytes() },
            IpAddr::V6(v6) => Address { family: libc::AF_INET6, octets: v6.octets() },
        }
    }
}

/// Configures an object by the names in its source. Whatever is left out is zero or empty.
#[derive(Debug, Default)]
#[must_use]
pub struct Loader<'a> {
    elf: &'a [u8],
    constants: HashMap<&'a str, Vec<u8>>,
    /// By section.
    shared: HashMap<String, &'a RawMap>,
    entries: HashMap<&'a str, Vec<[Vec<u8>; 2]>>,
    function: Option<u32>,
}

impl<'a> Loader<'a> {
    /// Begins with the content of an object file.
    pub fn new(elf: &'a [u8]) -> Self {
        Loader { elf, ..Loader::default() }
    }

    /// Sets a `CONSTANT`.
    pub fn set(mut self, name: &'a str, value: impl IntoBytes + Immutable) -> Self {
        self.constants.insert(name, value.as_bytes().to_vec());
        self
    }

    /// Supplies a `SHARED` variable.
    pub fn share<T>(mut self, name: &str, variable: &'a Shared<T>) -> Self {
        self.shared.insert(format!(".bss.{name}"), &variable.map);
        self
    }

    /// Gives a map these entries, and no room for more.
    pub fn fill(
        mut self,
        name: &'a str,
        entries: impl IntoIterator<Item = (impl IntoBytes + Immutable, impl IntoBytes + Immutable)>,
    ) -> Self {
        let entries = entries.into_iter().map(|(key, value)| [key.as_bytes().to_vec(), value.as_bytes().to_vec()]);
        self.entries.insert(name, entries.collect());
        self
    }

    /// Fills a set of `NETWORKS` with addresses and their prefix lengths.
    pub fn networks(self, name: &'a str, networks: &[(IpAddr, u8)]) -> Self {
        #[derive(IntoBytes, Immutable)]
        #[repr(C)]
        struct Key(u32, Address);
        self.fill(
            name,
            networks.iter().map(|&(address, bits)| (Key(u32::BITS + u32::from(bits), address.into()), true)),
        )
    }

    /// Supplies the BTF ID of the kernel function that the programs call if their `CONSTANT` `has_function` is set.
    pub fn link_function(self, function: Option<u32>) -> Self {
        Loader { function, ..self }.set("has_function", function.is_some())
    }

    /// Creates the maps, and relocates the programs.
    ///
    /// # Errors
    /// If a name or a size differs from the source's. Otherwise as bpf(2); EPERM without CAP_BPF.
    pub fn load(mut self) -> io::Result<Object> {
        let mut elf = aya_obj::Object::parse(self.elf).map_err(io::Error::other)?;
        let constants = self.constants.iter().map(|(name, value)| (*name, (value.as_slice(), true)));
        elf.patch_map_data(constants.collect()).map_err(io::Error::other)?;
        // The kernel accepts socket storage only with its types.
        let needs_types = elf.maps.values().any(|map| map.map_type() == BPF_MAP_TYPE_SK_STORAGE as u32);
        let types = needs_types.then(|| load_types(&mut elf)).transpose()?;

        let (declared, mut maps, mut relocations) = (std::mem::take(&mut elf.maps), HashMap::new(), Vec::new());
        for (name, map) in &declared {
            let created = match self.shared.remove(name) {
                Some(shared) if shared.definition.value_size == map.value_size() => shared.try_clone()?,
                Some(_) => return Err(mismatch(name)),
                None => create_map(map, &self.entries.remove(name.as_str()).unwrap_or_default(), types.as_ref())?,
            };
            relocations.push((name.as_str(), created.as_fd().as_raw_fd(), map));
            maps.insert(name.clone(), created);
        }
        if let Some(name) = self.shared.keys().map(String::as_str).chain(self.entries.into_keys()).next() {
            return Err(mismatch(name));
        }
        let code = elf.functions.keys().map(|(section, _)| *section).collect();
        elf.relocate_maps(relocations.into_iter(), &code).map_err(io::Error::other)?;
        elf.relocate_calls(&code).map_err(io::Error::other)?;
        let all = elf.functions.values_mut().flat_map(|function| &mut function.instructions);
        for call in all.filter(|it| u32::from(it.code) == BPF_JMP | BPF_CALL && it.imm == KERNEL_FUNCTION) {
            let Some(function) = self.function else { break };
            call.set_src_reg(BPF_PSEUDO_KFUNC_CALL as u8);
            call.imm = function.cast_signed();
        }
        Ok(Object { elf, maps })
    }
}

/// An object whose programs are ready to be loaded. A loaded program keeps its maps alive.
#[derive(Debug)]
pub struct Object {
    elf: aya_obj::Object,
    maps: HashMap<String, RawMap>,
}

impl Object {
    /// Loads a tc program.
    ///
    /// # Errors
    /// As bpf(2); EPERM without CAP_NET_ADMIN. The message includes the end of the verifier's log.
    pub fn classifier(&self, name: &str) -> io::Result<Classifier> {
        self.program(name).map(Classifier)
    }

    /// As [`Object::classifier`], for a socket filter.
    pub fn filter(&self, name: &str) -> io::Result<Filter> {
        self.program(name).map(Filter)
    }

    /// Loads an `sk_lookup` program, and attaches it to the calling thread's network namespace.
    pub fn attach_to_socket_lookup(&self, name: &str) -> io::Result<Link> {
        self.program(name)?.attach_to_socket_lookup()
    }

    /// Loads a program for socket calls or TCP events, and attaches it to the directory of a cgroup (v2).
    pub fn attach_to_cgroup(&self, name: &str, cgroup: BorrowedFd<'_>) -> io::Result<Link> {
        self.program(name)?.attach(number(cgroup), self.kind(name)?.1)
    }

    /// For tests: runs an `sk_lookup` program on a `struct bpf_sk_lookup`, and returns its verdict.
    pub fn run_socket_lookup(&self, name: &str, request: &mut [u8]) -> io::Result<i32> {
        self.program(name)?.run_on_context(request)
    }

    /// Opens a map for changes.
    pub fn map<const N: usize, V>(&self, name: &str) -> io::Result<Map<N, V>> {
        Ok(Map(self.raw_map(name)?, std::marker::PhantomData))
    }

    /// Opens a ring buffer.
    pub fn ring<T: FromBytes>(&self, name: &str) -> io::Result<Ring<T>> {
        Ring::new(self.raw_map(name)?)
    }

    pub(crate) fn raw_map(&self, name: &str) -> io::Result<RawMap> {
        self.maps.get(name).ok_or_else(|| mismatch(name))?.try_clone()
    }

    pub(crate) fn program(&self, name: &str) -> io::Result<Program> {
        self.iterator(name, 0)
    }

    /// Loads the program for the iterator whose `bpf_iter_*` function has this BTF ID.
    pub(crate) fn iterator(&self, name: &str, function: u32) -> io::Result<Program> {
        let program = self.elf.programs.get(name).ok_or_else(|| mismatch(name))?;
        let code = &self.elf.functions[&program.function_key()].instructions;
        Program::load(name, self.kind(name)?, function, code)
    }

    /// A program's type, and its hook if that follows from its section.
    fn kind(&self, name: &str) -> io::Result<(bpf_prog_type, bpf_attach_type)> {
        const NONE: bpf_attach_type = BPF_CGROUP_INET_INGRESS;
        Ok(match self.elf.programs.get(name).ok_or_else(|| mismatch(name))?.section {
            ProgramSection::SchedClassifier => (BPF_PROG_TYPE_SCHED_CLS, NONE),
            ProgramSection::SocketFilter => (BPF_PROG_TYPE_SOCKET_FILTER, NONE),
            ProgramSection::SkLookup => (BPF_PROG_TYPE_SK_LOOKUP, BPF_SK_LOOKUP),
            ProgramSection::RawTracePoint => (BPF_PROG_TYPE_RAW_TRACEPOINT, NONE),
            ProgramSection::Iter { .. } => (BPF_PROG_TYPE_TRACING, BPF_TRACE_ITER),
            ProgramSection::CgroupSkb { .. } => (BPF_PROG_TYPE_CGROUP_SKB, NONE),
            ProgramSection::CgroupSockopt { .. } => (BPF_PROG_TYPE_CGROUP_SOCKOPT, BPF_CGROUP_SETSOCKOPT),
            ProgramSection::CgroupSockAddr { attach_type } => (BPF_PROG_TYPE_CGROUP_SOCK_ADDR, attach_type.into()),
            ProgramSection::SockOps => (BPF_PROG_TYPE_SOCK_OPS, BPF_CGROUP_SOCK_OPS),
            ProgramSection::CgroupDevice => (BPF_PROG_TYPE_CGROUP_DEVICE, NONE),
            _ => return Err(mismatch(name)),
        })
    }
}

fn create_map(map: &aya_obj::Map, entries: &[[Vec<u8>; 2]], types: Option<&OwnedFd>) -> io::Result<RawMap> {
    let created = RawMap::create(Definition {
        kind: map.map_type(),
        key_size: map.key_size(),
        value_size: map.value_size(),
        max_entries: map.max_entries().max(entries.len() as u32),
        flags: map.map_flags(),
        types: match (map, types.filter(|_| map.key_size() > 0)) {
            (aya_obj::Map::Btf(map), Some(fd)) => [number(fd), map.def.btf_key_type_id, map.def.btf_value_type_id],
            _ => [0; 3],
        },
        ..Definition::default()
    })?;
    entries.iter().try_for_each(|[key, value]| created.insert(key, value))?;
    if map.section_kind() == EbpfSectionKind::Rodata {
        created.insert(0_u32.as_bytes(), map.data())?;
        created.freeze()?;
    }
    Ok(created)
}

fn load_types(elf: &mut aya_obj::Object) -> io::Result<OwnedFd> {
    // Every supported kernel has all features of BTF that the objects use.
    let types = elf.fixup_and_sanitize_btf(|| Some(|_| true)).map_err(io::Error::other)?;
    let types = types.ok_or_else(|| mismatch("BTF"))?.to_bytes();
    // SAFETY: the kernel reads the stated number of bytes.
    unsafe { create(BPF_BTF_LOAD, [address(types.as_ptr()), 0, types.len() as u64]) }
}

fn mismatch(name: &str) -> io::Error {
    io::Error::other(format!("the eBPF object has no matching {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bpf_loader;

    /// Most of their users would fall back to something slower instead of failing.
    #[test]
    fn the_verifier_accepts_the_programs_that_need_no_recent_kernel() {
        for loader in [
            bpf_loader!("device_filter"),
            bpf_loader!("failed_sends").set("errno", 1),
            bpf_loader!("file_changes"),
            bpf_loader!("kernel_memory"),
            bpf_loader!("option_hook").set("options", [1, 2, 3, 4].map(|name| [6, name, 1, 9])),
            bpf_loader!("per_cpu"),
            bpf_loader!("syscall_counter"),
            bpf_loader!("tcp_loopback"),
            bpf_loader!("unsent_limit"),
        ] {
            let object = loader.load().unwrap();
            object.elf.programs.keys().for_each(|name| drop(object.program(name).unwrap()));
        }
    }

    #[test]
    fn a_name_or_size_that_differs_from_the_source_is_refused() {
        let (loader, word) = (|| bpf_loader!("failed_sends"), Shared::<u64>::new().unwrap());
        for wrong in [
            loader().set("errno", 1_u8),
            loader().set("other", 1),
            loader().share("pids", &word),
            loader().share("other", &word),
            loader().fill("other", [(1, 1)]),
        ] {
            wrong.load().unwrap_err();
        }
    }
}
