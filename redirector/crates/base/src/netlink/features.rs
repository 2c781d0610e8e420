//! Reads the XDP features that a driver reports. Minimum kernel version: 6.3.

use netlink_packet_core::{DefaultNla, parse_u16, parse_u64};
use netlink_sys::protocols::NETLINK_GENERIC;
use serde::Serialize;

use super::Error;
use super::connection::{Connection, ignore};
use super::wire::{Request, attribute};

const NETDEV_CMD_DEV_GET: u8 = 1;
const NETDEV_A_DEV_IFINDEX: u16 = 1;
const NETDEV_A_DEV_XDP_FEATURES: u16 = 3;
const NETDEV_XDP_ACT_BASIC: u64 = 1 << 0;
const NETDEV_XDP_ACT_REDIRECT: u64 = 1 << 1;
const NETDEV_XDP_ACT_NDO_XMIT: u64 = 1 << 2;
const NETDEV_XDP_ACT_RX_SG: u64 = 1 << 5;
const NETDEV_XDP_ACT_NDO_XMIT_SG: u64 = 1 << 6;
const HEADER: usize = size_of::<libc::genlmsghdr>();

/// The current XDP features of a driver. For some drivers they depend on settings, or on attached programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct XdpFeatures {
    /// Native mode: pass, drop and send back.
    pub native: bool,
    /// Redirects received packets to other interfaces.
    pub redirect: bool,
    /// Sends packets that other interfaces redirect to it.
    pub transmit: bool,
    /// Receives packets larger than a page.
    pub receive_frags: bool,
    /// Sends packets larger than a page that other interfaces redirect to it.
    pub transmit_frags: bool,
}

impl XdpFeatures {
    fn from_bits(bits: u64) -> Self {
        Self {
            native: bits & NETDEV_XDP_ACT_BASIC != 0,
            redirect: bits & NETDEV_XDP_ACT_REDIRECT != 0,
            transmit: bits & NETDEV_XDP_ACT_NDO_XMIT != 0,
            receive_frags: bits & NETDEV_XDP_ACT_RX_SG != 0,
            transmit_frags: bits & NETDEV_XDP_ACT_NDO_XMIT_SG != 0,
        }
    }
}

/// Returns the XDP features of an interface. `None` if the kernel does not support the request.
pub async fn xdp_features(index: u32) -> Result<Option<XdpFeatures>, Error> {
    let mut connection = Connection::open(NETLINK_GENERIC, &[])?;

    // A family of generic netlink has no fixed number, so look it up first.
    let name = DefaultNla::new(libc::CTRL_ATTR_FAMILY_NAME as u16, b"netdev\0".to_vec());
    let controller = libc::GENL_ID_CTRL as u16;
    let command = libc::CTRL_CMD_GETFAMILY as u8;
    let request = Request::generic("find the netlink family `netdev`", controller, command, &name);
    let family = connection.query(request, |message| {
        parse_u16(attribute(message.body.get(HEADER..)?, libc::CTRL_ATTR_FAMILY_ID as u16)?.value()).ok()
    });
    let Some(&family) = ignore(&[libc::ENOENT], family.await)?.first() else { return Ok(None) };

    let index = DefaultNla::new(NETDEV_A_DEV_IFINDEX, index.to_ne_bytes().to_vec());
    let request = Request::generic("read XDP features", family, NETDEV_CMD_DEV_GET, &index);
    let features = connection.query(request, |message| {
        parse_u64(attribute(message.body.get(HEADER..)?, NETDEV_A_DEV_XDP_FEATURES)?.value()).ok()
    });
    Ok(features.await?.first().copied().map(XdpFeatures::from_bits))
}
