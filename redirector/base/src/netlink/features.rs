//! Reads the XDP features that a driver reports. Minimum kernel version: 6.3.

use netlink_sys::protocols::NETLINK_GENERIC;
use serde::Serialize;

use super::Error;
use super::connection::Connection;
use super::wire::{Request, attribute, u16_at, u32_at};

const GENL_ID_CTRL: u16 = 16;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;
const NETDEV_CMD_DEV_GET: u8 = 1;
const NETDEV_A_DEV_IFINDEX: u16 = 1;
const NETDEV_A_DEV_XDP_FEATURES: u16 = 3;
const HEADER: usize = 4;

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
    fn from_bits(bits: u32) -> Self {
        let has = |bit: u32| bits & (1 << bit) != 0;
        Self { native: has(0), redirect: has(1), transmit: has(2), receive_frags: has(5), transmit_frags: has(6) }
    }
}

/// Returns the XDP features of an interface. `None` if the kernel does not support the request.
pub async fn xdp_features(index: u32) -> Result<Option<XdpFeatures>, Error> {
    let mut connection = Connection::open(NETLINK_GENERIC, &[])?;
    let family = Request::new("find the netlink family `netdev`", GENL_ID_CTRL, 0, &[CTRL_CMD_GETFAMILY, 1, 0, 0])
        .attribute(CTRL_ATTR_FAMILY_NAME, b"netdev\0");
    let family =
        connection.query(family, |message| u16_at(attribute(message.body, HEADER, CTRL_ATTR_FAMILY_ID)?, 0)).await;
    let family = match family {
        Err(Error::Rejected { source, .. }) if source.raw_os_error() == Some(libc::ENOENT) => return Ok(None),
        other => other?.first().copied(),
    };
    let Some(family) = family else { return Ok(None) };
    let request = Request::new("read XDP features", family, 0, &[NETDEV_CMD_DEV_GET, 1, 0, 0])
        .attribute(NETDEV_A_DEV_IFINDEX, &index.to_ne_bytes());
    // A 64-bit value. All defined features are in its lower half, whose position depends on the byte order.
    let lower = if cfg!(target_endian = "big") { 4 } else { 0 };
    let features =
        connection.query(request, |message| u32_at(attribute(message.body, HEADER, NETDEV_A_DEV_XDP_FEATURES)?, lower));
    Ok(features.await?.first().copied().map(XdpFeatures::from_bits))
}
