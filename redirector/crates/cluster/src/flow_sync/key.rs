//! Key of a flow: the 5-tuple and the address family, in 40 bytes.

use std::hash::{Hash, Hasher};

use redirector_ebpf::flow_hash::{DestinationHash, FlowHash, HashKey};
use redirector_ebpf::packet::{Address, Tuple};
use serde::{Deserialize, Serialize};

/// Key of a flow. Addresses and ports are in network byte order. An IPv4 address uses only the first word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "SentKey", into = "SentKey")]
pub struct FlowKey {
    src: Address,
    dst: Address,
    sport: u16,
    dport: u16,
    protocol: u8,
    v6: bool,
}

/// Hashes whole words for speed: each flow needs several lookups in maps with a million flows.
impl Hash for FlowKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        for [one, two, three, four] in [self.src.words, self.dst.words].map(|words| words.map(u64::from)) {
            state.write_u64(one | two << 32);
            state.write_u64(three | four << 32);
        }
        let [sport, dport] = [self.sport, self.dport].map(u64::from);
        state.write_u64(sport | dport << 16 | u64::from(self.protocol) << 32 | u64::from(self.v6) << 40);
    }
}

impl FlowKey {
    /// Creates the key of a 5-tuple.
    pub fn new(tuple: &Tuple, v6: bool) -> Self {
        let Tuple { src, dst, sport, dport, protocol } = *tuple;
        Self { src, dst, sport, dport, protocol, v6 }
    }

    pub(crate) fn tuple(&self) -> Tuple {
        let Self { src, dst, sport, dport, protocol, .. } = *self;
        Tuple { src, dst, sport, dport, protocol }
    }

    pub(crate) fn v6(&self) -> bool {
        self.v6
    }

    /// Returns the flow's slot. `mask` is the number of slots minus 1.
    pub fn slot(&self, key: &HashKey, mask: u32) -> u32 {
        FlowHash::of(key, &self.tuple(), self.v6).slot(mask)
    }

    /// Returns the slot that all flows of the VIP's [scheduled](redirector_ebpf::pipeline::schedule) services share.
    pub(crate) fn slot_of_vip(&self, key: &HashKey, mask: u32) -> u32 {
        FlowHash::default().with_slot_of_vip(DestinationHash::of(key, &self.tuple(), self.v6)).slot(mask)
    }
}

/// A flow key as sent: protocol, ports and addresses.
#[derive(Serialize, Deserialize)]
enum SentKey {
    V4(u8, [[u8; 2]; 2], [[u8; 4]; 2]),
    V6(u8, [[u8; 2]; 2], [[[u8; 4]; 4]; 2]),
}

impl From<FlowKey> for SentKey {
    fn from(key: FlowKey) -> Self {
        let ports = [key.sport, key.dport].map(u16::to_ne_bytes);
        let addresses = [key.src, key.dst].map(|address| address.words.map(u32::to_ne_bytes));
        if key.v6 {
            Self::V6(key.protocol, ports, addresses)
        } else {
            Self::V4(key.protocol, ports, addresses.map(|[first, ..]| first))
        }
    }
}

impl From<SentKey> for FlowKey {
    fn from(sent: SentKey) -> Self {
        let (protocol, ports, addresses, v6) = match sent {
            SentKey::V4(protocol, ports, addresses) => {
                (protocol, ports, addresses.map(|word| [word, [0; 4], [0; 4], [0; 4]]), false)
            }
            SentKey::V6(protocol, ports, addresses) => (protocol, ports, addresses, true),
        };
        let [sport, dport] = ports.map(u16::from_ne_bytes);
        let [src, dst] = addresses.map(|words| Address { words: words.map(u32::from_ne_bytes) });
        Self { src, dst, sport, dport, protocol, v6 }
    }
}
