//! Announces a virtual IP to the local network, whose hosts would otherwise cache the old MAC address for minutes.

use super::IpNet;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
use socket2::{Domain, Protocol, Socket, Type};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::os::fd::{AsRawFd, OwnedFd};

type MacAddress = [u8; 6];

/// Sends a gratuitous ARP (RFC 826) or an unsolicited neighbor advertisement (RFC 4861, 7.2.6).
pub(super) fn announce_address(interface: &str, interface_index: u32, address: &IpNet) -> io::Result<()> {
    let mac = mac_address(interface)?;
    match address.ip {
        IpAddr::V4(ip) => send_gratuitous_arp(interface_index, mac, ip),
        IpAddr::V6(ip) => send_neighbor_advertisement(interface_index, mac, ip),
    }
}

pub(super) fn mac_address(interface: &str) -> io::Result<MacAddress> {
    let text = std::fs::read_to_string(format!("/sys/class/net/{interface}/address"))?;
    let digits = text.trim().split(':').map(|octet| u8::from_str_radix(octet, 16));
    let bytes: Vec<u8> = digits.collect::<Result<_, _>>().map_err(io::Error::other)?;
    bytes
        .try_into()
        .map_err(|_| io::Error::other(format!("interface \"{interface}\" is not an Ethernet interface")))
}

/// Sends both an ARP request and an unsolicited reply, because some hosts heed only one of them.
fn send_gratuitous_arp(interface_index: u32, mac: MacAddress, ip: Ipv4Addr) -> io::Result<()> {
    let socket = socket(
        AddressFamily::Packet,
        SockType::Datagram,
        SockFlag::SOCK_CLOEXEC,
        None,
    )?;
    // The ARP operation codes are 1 for a request and 2 for a reply.
    for operation in [1, 2] {
        // Ethernet and IPv4, with addresses of 6 and 4 bytes.
        let mut frame = vec![0, 1, 8, 0, 6, 4, 0, operation];
        // The sender's and the target's addresses are the same.
        for _ in 0..2 {
            frame.extend(mac);
            frame.extend(ip.octets());
        }
        broadcast(&socket, interface_index, &frame)?;
    }
    Ok(())
}

#[allow(unsafe_code, reason = "no library builds a link-layer broadcast address")]
fn broadcast(socket: &OwnedFd, interface_index: u32, frame: &[u8]) -> io::Result<()> {
    let to = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ARP as u16).to_be(),
        sll_ifindex: interface_index.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [255, 255, 255, 255, 255, 255, 0, 0],
    };
    // SAFETY: `frame` and `to` are valid for the given sizes until the call returns.
    let sent = unsafe {
        libc::sendto(
            socket.as_raw_fd(),
            frame.as_ptr().cast(),
            frame.len(),
            0,
            std::ptr::from_ref(&to).cast(),
            size_of::<libc::sockaddr_ll>() as libc::socklen_t,
        )
    };
    match sent {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

fn send_neighbor_advertisement(interface_index: u32, mac: MacAddress, ip: Ipv6Addr) -> io::Result<()> {
    const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
    // Receivers discard neighbor discovery messages with any other hop limit.
    socket.set_multicast_hops_v6(255)?;
    socket.set_multicast_if_v6(interface_index)?;
    // A neighbor advertisement with the override flag. The kernel fills in the checksum.
    let mut message = vec![136, 0, 0, 0, 0x20, 0, 0, 0];
    message.extend(ip.octets());
    // The option "target link-layer address" (type 2), with a length of one 8-byte unit.
    message.extend([2, 1]);
    message.extend(mac);
    socket.send_to(
        &message,
        &SocketAddrV6::new(ALL_NODES, 0, 0, interface_index).into(),
    )?;
    Ok(())
}
