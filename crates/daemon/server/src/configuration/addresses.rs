//! Detects the address at which other machines reach this one.

use std::net::{IpAddr, UdpSocket};

/// Name prefixes of the interfaces that container and VM managers create. Other machines don't reach their addresses,
/// which may exist before the real network is up.
const HOST_ONLY: [&str; 12] = [
    "docker", "podman", "cni", "virbr", "lxcbr", "lxdbr", "incusbr", "vboxnet", "vmnet", "flannel", "cilium_", "kube-",
];

/// The source address of the default route, or else the address of the only interface that has one.
pub fn detect() -> Option<IpAddr> {
    default_address().or_else(|| only_address(all()))
}

/// The interface that has this address.
pub fn device_of(ip: IpAddr) -> Option<String> {
    all().find(|(_, address)| *address == ip).map(|(device, _)| device)
}

/// An interface's lowest address that other machines can reach. IPv4 is preferred.
pub fn address_of(device: &str) -> Option<IpAddr> {
    all().filter(|(name, ip)| name == device && is_reachable(ip)).map(|(_, ip)| ip).min()
}

/// Whether the kernel refuses to bind this address, because it is not assigned or still tentative.
pub fn is_missing(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
}

fn default_address() -> Option<IpAddr> {
    // Addresses for documentation (RFC 5737 and 3849). Connecting a datagram socket sends nothing.
    [("0.0.0.0:0", "192.0.2.1:9"), ("[::]:0", "[2001:db8::1]:9")].into_iter().find_map(|(any, remote)| {
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect(remote).ok()?;
        let ip = socket.local_addr().ok()?.ip();
        // The kernel borrows another interface's address if the route's own has none yet.
        (is_reachable(&ip) && !device_of(ip).is_some_and(|device| is_host_only(&device))).then_some(ip)
    })
}

/// All addresses of this machine, with their interfaces.
fn all() -> impl Iterator<Item = (String, IpAddr)> {
    nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(|found| {
        let address = found.address?;
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        let ip = v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))?;
        Some((found.interface_name, ip))
    })
}

fn only_address(addresses: impl Iterator<Item = (String, IpAddr)>) -> Option<IpAddr> {
    let usable: Vec<_> = addresses.filter(|(device, ip)| is_reachable(ip) && !is_host_only(device)).collect();
    let (first, ip) = usable.iter().min()?;
    usable.iter().all(|(device, _)| device == first).then_some(*ip)
}

fn is_host_only(device: &str) -> bool {
    // Docker names the bridge of a user-defined network after its ID. `br-lan` is an ordinary bridge.
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    HOST_ONLY.iter().any(|prefix| device.starts_with(prefix)) || device.strip_prefix("br-").is_some_and(is_id)
}

/// Whether other machines can reach an address of this one. A DHCP client may assign a link-local address while it
/// waits for a lease.
fn is_reachable(ip: &IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !ip.is_loopback() && !ip.is_unspecified() && !is_link_local
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_bridges_and_link_local_addresses_are_never_chosen() {
        let chosen = |more: &[(&str, &str)]| {
            let early = [("lo", "127.0.0.1"), ("docker0", "172.17.0.1"), ("br-0123456789ab", "172.18.0.1")];
            let all = early.iter().chain(more).map(|(device, ip)| ((*device).to_owned(), ip.parse().unwrap()));
            only_address(all).map(|ip| ip.to_string())
        };
        assert_eq!(chosen(&[("eth0", "fe80::1"), ("eth0", "169.254.3.4")]), None);
        assert_eq!(chosen(&[("br-lan", "fd00::1"), ("br-lan", "10.0.0.1")]).as_deref(), Some("10.0.0.1"));
        assert_eq!(chosen(&[("eth0", "10.0.0.1"), ("eth1", "10.1.0.1")]), None);
    }
}
