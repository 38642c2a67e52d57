//! Recognizes the kernel's shared zero pages by their page frame number (PFN), for kernels without `PAGEMAP_SCAN`.
//!
//! A read of a dropped page (`MADV_DONTNEED`) maps a zero page, which is present and not soft-dirty. Only its PFN
//! distinguishes it from the unmodified page that was there before.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

use crate::memory::zero_copy::{PAGE, Pages};

/// The bits of a pagemap entry that hold the PFN. They read as 0 without `CAP_SYS_ADMIN`.
pub(super) const PFN_MASK: u64 = (1 << 55) - 1;
const PAGES_PER_HUGE_PAGE: u64 = 512;
/// The bit in `/proc/kpageflags` (Documentation/admin-guide/mm/pagemap.rst).
const KPF_ZERO_PAGE: u64 = 1 << 24;

/// Recognizes zero pages during one scan. The kernel may move the huge zero page while it is unused.
#[derive(Debug)]
pub(super) struct ZeroPages {
    small_pfn: u64,
    flags: &'static File,
    /// The first PFN of the huge page that was last looked up, and whether it is the huge zero page.
    last_huge: Option<(u64, bool)>,
}

impl ZeroPages {
    /// `None` if the caller may not see PFNs or their flags.
    pub fn new() -> Option<ZeroPages> {
        static KNOWN: OnceLock<Option<(u64, File)>> = OnceLock::new();
        let (small_pfn, flags) = KNOWN.get_or_init(probe).as_ref()?;
        Some(ZeroPages { small_pfn: *small_pfn, flags, last_huge: None })
    }

    /// Whether `pfn`, which is mapped at `address`, is the zero page or part of the huge zero page.
    pub fn contains(&mut self, pfn: u64, address: u64) -> io::Result<bool> {
        if pfn == self.small_pfn {
            return Ok(true);
        }
        // A huge page is aligned in both address spaces, which spares most other pages the lookup.
        let offset = pfn % PAGES_PER_HUGE_PAGE;
        if offset != address / PAGE as u64 % PAGES_PER_HUGE_PAGE {
            return Ok(false);
        }
        let first = pfn - offset;
        let is_zero = match self.last_huge {
            Some((last, is_zero)) if last == first => is_zero,
            _ => first != self.small_pfn && is_zero_page(self.flags, first)?,
        };
        self.last_huge = Some((first, is_zero));
        Ok(is_zero)
    }
}

/// Finds the PFN of the small zero page, and opens the flags of all pages.
fn probe() -> Option<(u64, File)> {
    let scratch = Pages::new(1).ok()?;
    let page = std::hint::black_box(scratch.bytes(0..1));
    std::hint::black_box(page[0]);
    let mut entry = [0; 8];
    File::open("/proc/self/pagemap").ok()?.read_exact_at(&mut entry, (page.as_ptr().addr() / PAGE * 8) as u64).ok()?;
    let (pfn, flags) = (u64::from_ne_bytes(entry) & PFN_MASK, File::open("/proc/kpageflags").ok()?);
    is_zero_page(&flags, pfn).ok()?.then_some((pfn, flags))
}

fn is_zero_page(flags: &File, pfn: u64) -> io::Result<bool> {
    // Device memory may lie beyond the end of the file, and then has no flags.
    let mut bits = [0; 8];
    Ok(flags.read_at(&mut bits, pfn * 8)? == bits.len() && u64::from_ne_bytes(bits) & KPF_ZERO_PAGE != 0)
}
