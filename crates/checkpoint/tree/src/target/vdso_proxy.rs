//! Installs [vDSO proxies](checkpoint_memory::vdso) on the target, at the addresses where programs expect the source
//! kernel's vDSO.

use std::collections::HashMap;

use checkpoint_memory::{Filler, vdso};
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::layout::{AreaFlags, Backing, KernelArea, Layout, ProcessLayout, Protection};
use checkpoint_model::image::{LiveProcess, ProcessImage};
use checkpoint_model::obstacles::cause::Cause;

use crate::preflight::offer::Offer;
use crate::process::stubs::{Stubs, has_vdso};

/// The vDSO proxies of a job that is being restored.
#[derive(Debug, Default)]
pub(crate) struct VdsoProxies {
    /// A proxy for the source's vDSO; `None` if the target's vDSO is identical.
    source_proxy: Option<Vec<u8>>,
    /// The address of the source's vDSO in each process.
    addresses: HashMap<u32, u64>,
}

impl VdsoProxies {
    pub fn new(offer: &Offer) -> VdsoProxies {
        let source_proxy = (offer.vdso_image != vdso::own()).then(|| vdso::proxy_for(&offer.vdso_image)).flatten();
        VdsoProxies { source_proxy, addresses: HashMap::new() }
    }

    /// Replaces the source's vDSO in a layout by anonymous memory, and drops its data pages (vvar).
    pub fn replace_in(&mut self, layout: &mut Layout) -> Result<()> {
        let Some(source_proxy) = &self.source_proxy else { return Ok(()) };
        for process in &mut layout.processes {
            process
                .areas
                .retain(|area| !area.is_kernel_provided() || area.backing == Backing::Kernel(KernelArea::Vdso));
            self.addresses.remove(&process.process);
            for area in process.areas.iter_mut().filter(|area| area.is_kernel_provided()) {
                if area.end - area.start != source_proxy.len() as u64 {
                    return Err(Error::Image(format!(
                        "the vdso of process {} differs from the one in the offer",
                        process.process
                    )));
                }
                area.backing = Backing::Anonymous;
                area.protection = Protection::READ | Protection::EXECUTE;
                area.flags = AreaFlags::default();
                self.addresses.insert(process.process, area.start);
            }
        }
        Ok(())
    }

    /// Writes a process's proxy, pointing it at the target kernel's vDSO. Call it after all of the process's memory has
    /// arrived.
    pub fn install(
        &self,
        image: &ProcessImage,
        live: &LiveProcess,
        stubs: &mut Stubs,
        filler: &mut Filler,
    ) -> Result<()> {
        let process = image.process;
        let stub = stubs.get(process)?;
        let Some(kernel_vdso) = stub.own_vdso() else { return Ok(()) };
        let (address, mut proxy) = match (self.addresses.get(&process), &self.source_proxy) {
            (Some(address), Some(source_proxy)) => (*address, source_proxy.clone()),
            _ => {
                let known = auxiliary(&live.memory.auxv, sys::libc::AT_SYSINFO_EHDR);
                let Some(found) = known.and_then(|at| Some((at, vdso::read_proxy(stub.pid, at)?))) else {
                    return Ok(());
                };
                found
            }
        };
        let inside = address..address + proxy.len() as u64;
        if live.threads.iter().any(|thread| thread.instruction().is_some_and(|at| inside.contains(&at))) {
            // The source single-steps threads out of the vDSO, but only for a limited number of steps.
            return Err(Error::rejected(process, Cause::InsideVdso));
        }
        vdso::redirect(&mut proxy, kernel_vdso);
        let failed = |error| Error::process(process, "writing its vDSO proxy", error);
        filler.pages(process, address, &proxy).map_err(failed)
    }
}

/// Whether the process still has a vDSO or a proxy mapped, as opposed to having unmapped it. The real vDSO behind a
/// proxy isn't in the layout.
pub(crate) fn uses_vdso(layout: &ProcessLayout, live: &LiveProcess) -> bool {
    let known = auxiliary(&live.memory.auxv, sys::libc::AT_SYSINFO_EHDR);
    has_vdso(layout) || known.is_some_and(|address| layout.area_at(address).is_some())
}

/// Looks up an entry of the auxiliary vector (getauxval(3)).
fn auxiliary(vector: &[u8], wanted: u64) -> Option<u64> {
    let word = |bytes: &[u8]| bytes.try_into().map(u64::from_ne_bytes).ok();
    vector.as_chunks::<16>().0.iter().find(|pair| word(&pair[..8]) == Some(wanted)).and_then(|pair| word(&pair[8..]))
}
