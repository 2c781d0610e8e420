//! The ioctls of ethtool. Every driver supports them, and they need no installed package. Unlike /sys, they show the
//! interfaces of the current network namespace.

use std::io;
use std::net::UdpSocket;

use zerocopy::IntoBytes as _;

use super::interface;

const GET_DRIVER: u32 = 0x03;
const GET_STRINGS: u32 = 0x1b;
const GET_STATISTICS: u32 = 0x1d;
const GET_SET_SIZES: u32 = 0x37;
const GET_FEATURES: u32 = 0x3a;
const SET_FEATURES: u32 = 0x3b;
const GET_CHANNELS: u32 = 0x3c;

/// The string set with the names of statistics.
const STATISTIC_NAMES: u32 = 1;
/// The string set with the names of features.
const FEATURE_NAMES: u32 = 4;

/// Bytes of a name. It ends with NUL unless it uses all of them.
const NAME_BYTES: usize = 32;

/// Upper limit for the names in a set: NICs have a few dozen statistics per queue.
const NAMES_MAX: usize = 1 << 16;

/// Offloads that can be switched on and off. Each value is the ethtool command that reads the setting.
#[derive(Clone, Copy)]
pub enum Switch {
    /// The NIC checks the checksums of received packets.
    RxChecksum = 0x14,
    /// The NIC computes the checksums of sent packets.
    TxChecksum = 0x16,
    /// The NIC splits large TCP segments (TSO).
    TcpSegmentation = 0x1e,
    /// The kernel splits large packets just before the driver (GSO).
    GenericSegmentation = 0x23,
    /// The NIC merges received packets (LRO), or handles VLAN tags, or hashes and filters flows.
    Flags = 0x25,
    /// The kernel merges received packets (GRO).
    GenericReceive = 0x2b,
}

/// Reads and changes the NIC settings of one interface.
pub struct Ethtool {
    socket: UdpSocket,
    name: String,
}

impl Ethtool {
    /// Opens an interface by its name.
    ///
    /// # Errors
    /// The name is too long, or no socket can be opened. A missing interface is reported only by later calls.
    pub fn open(name: &str) -> io::Result<Self> {
        interface::request(name)?;
        Ok(Self { socket: UdpSocket::bind("0.0.0.0:0")?, name: name.to_owned() })
    }

    /// Returns whether a setting is on. `None` if the driver does not say.
    pub fn switch(&self, switch: Switch) -> Option<bool> {
        self.value(switch as u32).map(|value| value != 0)
    }

    /// Switches a setting off.
    pub fn switch_off(&self, switch: Switch) -> io::Result<()> {
        // The command that writes a setting follows the one that reads it.
        self.call(&mut [switch as u32 + 1, 0])
    }

    /// Returns the name of the driver.
    pub fn driver(&self) -> Option<String> {
        // struct ethtool_drvinfo: the command, the driver's name in 32 bytes, other fields.
        let mut info = [0u32; 49];
        info[0] = GET_DRIVER;
        self.call(&mut info).ok()?;
        Some(text(&info[1..9])).filter(|name| !name.is_empty())
    }

    /// Returns the number of receive queues in use.
    pub fn queues(&self) -> Option<u32> {
        // struct ethtool_channels: the command, the maximum of rx, tx, other and combined channels, then the current
        // numbers.
        let mut channels = [0u32; 9];
        channels[0] = GET_CHANNELS;
        self.call(&mut channels).ok()?;
        Some(channels[5] + channels[8])
    }

    /// Returns the features of the interface, such as its offloads.
    pub fn features(&self) -> io::Result<Features> {
        let names = self.names(FEATURE_NAMES)?;
        // struct ethtool_gfeatures: the command, how many blocks of 32 features, then four words for each block.
        let blocks = names.len().div_ceil(32);
        let mut words = vec![0u32; 2 + blocks * 4];
        words[..2].copy_from_slice(&[GET_FEATURES, blocks as u32]);
        self.call(&mut words)?;
        let blocks = words[2..].chunks_exact(4).map(|block| Block { changeable: block[0], active: block[2] }).collect();
        Ok(Features { names, blocks })
    }

    /// Returns the driver's own statistics, as `ethtool -S` shows them.
    pub fn statistics(&self) -> io::Result<Vec<(String, u64)>> {
        let names = self.names(STATISTIC_NAMES)?;
        if names.is_empty() {
            return Ok(Vec::new());
        }
        // struct ethtool_stats: the command, the number of values, then 64-bit values. The driver may write more values
        // than there were names, if it got more queues in between. So the buffer has room for the maximum.
        let mut values = vec![0u32; 2 + NAMES_MAX * 2];
        values[..2].copy_from_slice(&[GET_STATISTICS, names.len() as u32]);
        self.call(&mut values)?;
        let count = names.len().min(values[1] as usize);
        let values = values[2..].as_bytes().as_chunks().0.iter().map(|bytes| u64::from_ne_bytes(*bytes));
        Ok(names.into_iter().zip(values).take(count).collect())
    }

    /// Returns the names in a string set.
    fn names(&self, set: u32) -> io::Result<Vec<String>> {
        // struct ethtool_sset_info: the command, padding, a mask of 64 bits, then the count of each set in it.
        let mut counts = [GET_SET_SIZES, 0, 0, 0, 0];
        counts[2..4].as_mut_bytes().copy_from_slice((1u64 << set).as_bytes());
        self.call(&mut counts)?;
        let count = counts[4] as usize;
        if count > NAMES_MAX / 2 {
            return Err(io::Error::other(format!("the driver reports {count} names, more than any driver has")));
        }
        if count == 0 {
            return Ok(Vec::new());
        }
        // struct ethtool_gstrings: the command, the set, the number of names, then the names. The buffer has room for
        // the maximum, as above.
        let mut strings = vec![0u32; 3 + NAMES_MAX * NAME_BYTES / 4];
        strings[..3].copy_from_slice(&[GET_STRINGS, set, count as u32]);
        self.call(&mut strings)?;
        Ok(strings[3..].chunks_exact(NAME_BYTES / 4).take(count).map(text).collect())
    }

    /// Requests to switch a feature on or off. [`Ethtool::features`] shows whether the driver did it.
    pub fn set_feature(&self, features: &Features, name: &str, on: bool) -> io::Result<()> {
        let Some(position) = features.position(name) else { return Err(io::ErrorKind::NotFound.into()) };
        // struct ethtool_sfeatures: the command, the number of blocks, then for each block a mask and the new values.
        let mut words = vec![0u32; 2 + features.blocks.len() * 2];
        words[..2].copy_from_slice(&[SET_FEATURES, features.blocks.len() as u32]);
        let bit = 1 << (position % 32);
        words[2 + position / 32 * 2] = bit;
        words[3 + position / 32 * 2] = if on { bit } else { 0 };
        self.call(&mut words)
    }

    /// Sets the MTU. This ioctl is older than ethtool.
    pub fn set_mtu(&self, mtu: u32) -> io::Result<()> {
        let mut request = interface::request(&self.name)?;
        request.ifr_ifru.ifru_mtu = mtu as libc::c_int;
        interface::ioctl(&self.socket, libc::SIOCSIFMTU, request)
    }

    fn value(&self, command: u32) -> Option<u32> {
        let mut words = [command, 0];
        self.call(&mut words).ok()?;
        Some(words[1])
    }

    /// Executes the command in the first word. The kernel writes at most the command's structure.
    fn call(&self, words: &mut [u32]) -> io::Result<()> {
        let mut request = interface::request(&self.name)?;
        request.ifr_ifru.ifru_data = words.as_mut_ptr().cast();
        interface::ioctl(&self.socket, libc::SIOCETHTOOL, request)
    }
}

/// The features of an interface, by their kernel names. `ethtool -k` shows other names for a few.
#[derive(Debug)]
pub struct Features {
    names: Vec<String>,
    blocks: Vec<Block>,
}

/// 32 features, one bit each.
#[derive(Clone, Copy, Debug)]
struct Block {
    changeable: u32,
    active: u32,
}

impl Features {
    fn position(&self, name: &str) -> Option<usize> {
        self.names.iter().position(|other| other == name)
    }

    fn bit(&self, name: &str, word: impl Fn(&Block) -> u32) -> Option<bool> {
        let position = self.position(name)?;
        Some(word(self.blocks.get(position / 32)?) & 1 << (position % 32) != 0)
    }

    /// Returns whether a feature is on. `None` if the kernel does not know it.
    pub fn is_on(&self, name: &str) -> Option<bool> {
        self.bit(name, |block| block.active)
    }

    /// Returns whether a feature can be switched.
    pub fn is_changeable(&self, name: &str) -> Option<bool> {
        self.bit(name, |block| block.changeable)
    }
}

/// Converts text that ends with NUL, or at the end of the words.
fn text(words: &[u32]) -> String {
    String::from_utf8_lossy(words.as_bytes().split(|&byte| byte == 0).next().unwrap_or_default()).into_owned()
}
