//! Writes traced packets to a pcap file.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use anyhow::{Context as _, Result};
use pcap_file::pcap::{PcapHeader, PcapPacket, PcapWriter};
use pcap_file::{DataLink, TsResolution};
use redirector_ebpf::tables::trace::CAPTURE_BYTES;

use crate::api::trace::TracedPacket;

/// A file with the packets of all nodes.
pub(super) struct Capture(PcapWriter<BufWriter<File>>);

impl Capture {
    pub(super) fn create(file: &Path) -> Result<Self> {
        let writer = File::create(file).with_context(|| format!("cannot create {}", file.display()))?;
        let header = PcapHeader {
            datalink: DataLink::ETHERNET,
            ts_resolution: TsResolution::NanoSecond,
            snaplen: CAPTURE_BYTES as u32,
            ..PcapHeader::default()
        };
        Ok(Self(PcapWriter::with_header(BufWriter::new(writer), header)?))
    }

    pub(super) fn write(&mut self, packets: &[TracedPacket]) -> Result<()> {
        for TracedPacket { time, length, bytes } in packets {
            self.0.write_packet(&PcapPacket::new(*time, *length, bytes)).context("cannot write the packets")?;
        }
        Ok(())
    }

    /// Flushes the file. Dropping the buffer would hide a write error.
    pub(super) fn finish(self) -> Result<()> {
        self.0.into_writer().flush().context("cannot write the packets")
    }
}
