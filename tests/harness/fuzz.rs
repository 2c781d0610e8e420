//! Fuzz targets. For any bytes, nothing panics and the checked invariants hold.

use std::sync::LazyLock;

use redirector::dataplane::desired::DesiredTables;
use redirector::dataplane::maps::address::mac_word;
use redirector::dataplane::maps::in_memory::{MemoryFrame, MemoryTables};
use redirector_ebpf::packet::{Frame, Head, HeadMut, Wire};
use redirector_ebpf::pipeline::parse;
use redirector_ebpf::reason::{Reason, XdpAction};
use redirector_ebpf::tables::XdpInterface;

use super::generate::{REQUESTED4, REQUESTED6};
use super::node;

/// A frame that panics when the parser reads at an offset that XDP does not allow.
struct CheckedFrame(MemoryFrame);

/// Largest offset that XDP reads. In memory larger reads would succeed, so no stage may try one.
const OFFSET_MAX: usize = 0x3fff;

impl Frame for CheckedFrame {
    fn length(&self) -> usize {
        self.0.length()
    }

    fn linear_length(&self) -> usize {
        self.0.linear_length()
    }

    fn has_length(&self, len: usize) -> bool {
        self.0.has_length(len)
    }

    fn read<T: Wire>(&self, offset: usize) -> Option<T> {
        assert!(offset <= OFFSET_MAX, "read at offset {offset}");
        self.0.read(offset)
    }

    fn write<T: Wire>(&mut self, _: usize, _: T) -> Option<()> {
        panic!("the parser must not write")
    }

    fn head<const N: usize>(&self, skipped: u8) -> Option<Head<'_, N>> {
        self.0.head(skipped)
    }

    fn head_mut<const N: usize>(&mut self, _: u8) -> Option<HeadMut<'_, N>> {
        panic!("the parser must not write")
    }

    fn adjust_head(&mut self, _: i32) -> Option<()> {
        panic!("the parser must not move the packet's start")
    }

    fn truncate(&mut self, _: usize) -> Option<()> {
        panic!("the parser must not truncate the packet")
    }
}

/// Sets node 1 as the destination. A random MAC address would match only once in 2^48 frames.
fn addressed(data: &[u8]) -> Vec<u8> {
    let mut frame = data.to_vec();
    if frame.len() >= 6 {
        frame[..6].copy_from_slice(&node::mac(1, 0));
    }
    frame
}

/// Checks the parser: all headers are within the IP packet, and padding after it changes nothing.
pub fn parser(data: &[u8]) {
    let interface = XdpInterface { mac: mac_word(node::mac(1, 0)), ifindex: 1, mtu: 1_500 };
    let parsed = |bytes: &[u8]| {
        let frame = CheckedFrame(MemoryFrame::new(bytes));
        let mut packet = parse::network(&frame, &interface)?;
        let end = usize::from(packet.l3) + usize::from(packet.l3_len);
        assert!(end <= bytes.len(), "the packet ends at {end}, the frame at {}", bytes.len());
        parse::transport(&frame, &mut packet)?;
        assert!(
            usize::from(packet.l4) <= end,
            "the transport header starts at {}, after the packet's end at {end}",
            packet.l4
        );
        Ok::<_, Reason>((packet, end))
    };
    let frame = addressed(data);
    let Ok((packet, end)) = parsed(&frame) else { return };
    let (cut, padded) = (&frame[..end], [&frame[..end], &[0xff; 64]].concat());
    for other in [cut, &padded] {
        let (result, _) = parsed(other).expect("the packet parses without padding and with other padding");
        assert_eq!(
            (result.tuple, result.kind, result.l4),
            (packet.tuple, packet.kind, packet.l4),
            "padding changed the result"
        );
    }
}

/// Checks the whole pipeline: a packet from outside passes unchanged, and a sent frame has Ethernet and IP headers.
pub fn decision(data: &[u8]) {
    static IMAGE: LazyLock<DesiredTables> = LazyLock::new(|| node::desired(&node::configuration(1)));
    thread_local! {
        static NODE: MemoryTables = {
            let mut tables = node::tables_of(IMAGE.clone(), &node::configuration(1));
            let interface = tables.desired.interfaces[0].ifindex;
            let requested = REQUESTED4.iter().chain(&REQUESTED6);
            tables.held = requested.map(|vip| (vip.parse().expect("an address"), interface)).collect();
            tables
        };
    }
    let frame = addressed(data);
    NODE.with(|tables| {
        let done = node::send(tables, &frame);
        match done.verdict.reason.action() {
            XdpAction::Pass if done.context.forwarded_by.is_none() => {
                assert_eq!(done.bytes, frame, "{:?}", done.verdict)
            }
            XdpAction::Transmit | XdpAction::Redirect => assert!(done.bytes.len() >= 34, "{:?}", done.verdict),
            _ => {}
        }
    });
}
