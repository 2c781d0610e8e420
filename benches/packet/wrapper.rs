//! Runs slices of frames through an XDP program in the kernel, and takes their time.

use std::iter::zip;

use anyhow::{Context as _, Result, bail, ensure};
use aya::Ebpf;
use aya::maps::{Array, MapData, ProgramArray};
use aya::programs::xdp::XdpMode;
use aya::programs::{ProgramFd, TestRun as _, TestRunOptions, Xdp};

use crate::programs;
use crate::shared::{FRAME_MAX, Slice, SliceFrame};

/// The XDP action for packets that are sent out of the receiving interface.
pub(crate) const XDP_TX: u32 = 3;

/// The index of a program that returns at once.
const BASELINE: u32 = 0;
/// The index of the measured program.
const MEASURED: u32 = 1;

/// The program `bench_wrapper`, around a measured one.
pub(crate) struct Wrapper {
    ebpf: Ebpf,
    slice: Array<MapData, Slice>,
}

/// The result of a slice.
pub(crate) struct Outcome {
    /// The program's time for one frame.
    pub(crate) ns: f64,
    /// The frames as they have left.
    pub(crate) frames: Vec<Vec<u8>>,
}

impl Wrapper {
    /// Loads it, and attaches it to an interface that is down. Otherwise the kernel would add it to XDP's dispatcher
    /// for each slice, and wait for two grace periods of RCU.
    pub(crate) fn around(program: &ProgramFd, idle_interface: &str) -> Result<Self> {
        let mut ebpf = programs::open()?;
        programs::load(&mut ebpf, "bench_wrapper")?.attach(idle_interface, XdpMode::Skb)?;
        let baseline = programs::load(&mut ebpf, "bench_return")?.fd()?.try_clone()?;
        let mut called = ProgramArray::try_from(ebpf.map_mut("CALLED").context("no map CALLED")?)?;
        called.set(BASELINE, &baseline, 0)?;
        called.set(MEASURED, program, 0)?;
        let slice = Array::try_from(ebpf.take_map("SLICE").context("no map SLICE")?)?;
        Ok(Self { ebpf, slice })
    }

    /// Runs frames of equal length. The program must send each one back.
    pub(crate) fn run(&mut self, frames: &[Vec<u8>]) -> Result<Outcome> {
        let empty = SliceFrame { bytes: [0; FRAME_MAX], len: frames[0].len() as u32, action: 0 };
        let count = frames.len() as u32;
        let mut slice = Slice { started: 0, ended: 0, program: BASELINE, count, done: 0, frames: [empty; _] };
        for (place, frame) in zip(&mut slice.frames, frames) {
            place.bytes[..frame.len()].copy_from_slice(frame);
        }

        let baseline = self.run_slice(&slice)?;
        let measured = self.run_slice(&Slice { program: MEASURED, ..slice })?;
        let sent = &measured.frames[..frames.len()];
        if let Some(frame) = sent.iter().find(|frame| frame.action != XDP_TX) {
            bail!("a frame has the XDP action {}: {:02x?}", frame.action, &frame.bytes[..frame.len as usize]);
        }

        let ns = |slice: &Slice| (slice.ended - slice.started) as f64 / f64::from(count);
        let frames = sent.iter().map(|frame| frame.bytes[..frame.len as usize].to_vec()).collect();
        Ok(Outcome { ns: ns(&measured) - ns(&baseline), frames })
    }

    fn run_slice(&mut self, slice: &Slice) -> Result<Slice> {
        self.slice.set(0, slice, 0)?;
        let wrapper: &Xdp = self.ebpf.program("bench_wrapper").context("no wrapper")?.try_into()?;
        let data_in = Some(&slice.frames[0].bytes[..slice.frames[0].len as usize]);
        wrapper.test_run(TestRunOptions { data_in, repeat: slice.count, ..TestRunOptions::default() })?;
        let result = self.slice.get(&0, 0)?;
        ensure!(result.done == u64::from(slice.count), "the wrapper stopped after {} frames", result.done);
        Ok(result)
    }
}
