//! Receive packet steering (RPS), which selects the CPUs that process a device's received packets
//! (Documentation/networking/scaling.rst). Packets written to a TUN device count as received by it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::namespaces::{self, Namespaces};
use crate::net::tun::Tun;

/// The RPS setting of one device.
#[derive(Debug)]
pub struct Steering {
    file: File,
    /// The mask of all online CPUs, in the format of `rps_cpus`.
    all: String,
}

impl Steering {
    /// Opens the RPS setting of a TUN device's first queue.
    ///
    /// # Errors
    /// `/sys` can't be mounted for the device's network namespace (this needs `CAP_SYS_ADMIN`), or the kernel has no
    /// packet steering.
    pub fn of(tun: &Tun) -> io::Result<Steering> {
        let name = tun.name()?;
        let all = mask(&fs::read_to_string("/sys/devices/system/cpu/online")?)?;
        let file = tun.namespace()?.run(|| {
            // A sysfs mount shows the network namespace of the thread that mounted it. This mount disappears once the
            // thread has exited and the file is closed.
            namespaces::unshare_fs()?;
            namespaces::unshare(Namespaces::MOUNT)?;
            namespaces::make_mounts_slave()?;
            namespaces::mount_virtual("sysfs", Path::new("/sys"), "")?;
            File::options().read(true).write(true).open(format!("/sys/class/net/{name}/queues/rx-0/rps_cpus"))
        })?;
        Ok(Steering { file, all })
    }

    /// If `spread`, distributes flows over all CPUs. Otherwise packets stay on the CPU that wrote them.
    pub fn set(&self, spread: bool) -> io::Result<()> {
        let text = if spread { self.all.as_bytes() } else { b"0" };
        self.file.write_all_at(text, 0)
    }
}

/// Converts a CPU list such as `0-3,5` into a mask of comma-separated 32-bit words.
fn mask(list: &str) -> io::Result<String> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidData, format!("{list:?} is not a CPU list"));
    let mut words = vec![0u32];
    for range in list.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last): (usize, usize) =
            first.parse().ok().zip(last.parse().ok()).filter(|&(_, last)| last < 1 << 16).ok_or_else(invalid)?;
        for cpu in first..=last {
            words.resize(words.len().max(cpu / 32 + 1), 0);
            words[cpu / 32] |= 1 << (cpu % 32);
        }
    }
    let words: Vec<String> = words.iter().rev().map(|word| format!("{word:08x}")).collect();
    Ok(words.join(","))
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn the_kernel_accepts_the_mask() {
        let thread = std::thread::spawn(|| {
            namespaces::unshare(Namespaces::NETWORK).expect("these tests need root");
            let tun = Tun::create("steered").unwrap();
            assert_eq!(tun.name().unwrap(), "steered");
            let mut steering = Steering::of(&tun).unwrap();
            let own = |steering: &mut Steering| {
                let mut text = String::new();
                io::Seek::rewind(&mut steering.file).unwrap();
                steering.file.read_to_string(&mut text).unwrap();
                u64::from_str_radix(&text.trim().replace(',', ""), 16).unwrap()
            };
            assert_eq!(own(&mut steering), 0);
            steering.set(true).unwrap();
            assert_eq!(own(&mut steering), u64::from_str_radix(&steering.all.replace(',', ""), 16).unwrap());
            steering.set(false).unwrap();
            assert_eq!(own(&mut steering), 0);
            assert!(!Path::new("/sys/class/net/steered").exists(), "the mount stays with the thread that made it");
        });
        thread.join().unwrap();
    }

    #[test]
    fn a_cpu_list_becomes_a_mask() {
        assert_eq!(mask("0-1\n").unwrap(), "00000003");
        assert_eq!(mask("0,2-4,33").unwrap(), "00000002,0000001d");
        for bad in ["", "x", "1-", "0-99999999"] {
            assert!(mask(bad).is_err(), "{bad}");
        }
    }
}
