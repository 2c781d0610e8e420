//! A cell's node with its open flows. Sends the workload, for its time or for its instructions.

use std::iter::zip;

use anyhow::{Result, ensure};
use lab::bench::percentiles::median;

use crate::cells::{Cell, SOME_FLOWS};
use crate::flows::{Batch, Flows};
use crate::interpreter::{Interpreter, Trace};
use crate::node::Node;
use crate::pinned::Pinned;
use crate::shared::SLICE_FRAMES;
use crate::wrapper::{Wrapper, XDP_TX};

/// The slices of a round. They give each flow of most cells one turn.
const ROUND_SLICES: usize = SOME_FLOWS / SLICE_FRAMES;

/// The flows whose instructions are counted. They differ a little, for example by their place in a bucket.
const TRACED_FLOWS: usize = 11;

/// The field order matters: programs close before the node unloads.
pub(crate) struct Testbed<'a> {
    flows: Flows,
    wrapper: Wrapper,
    node: Node,
    object: &'a [u8],
    pinned: Pinned,
}

impl<'a> Testbed<'a> {
    pub(crate) fn new(cell: &'static Cell, object: &'a [u8]) -> Result<Self> {
        let node = Node::new(cell, object)?;
        let wrapper = Wrapper::around(node.program()?.fd()?, "lo")?;
        let mut testbed = Self { flows: Flows::new(cell), wrapper, node, object, pinned: Pinned::to_last_cpu()? };
        while let Some(batch) = testbed.flows.next_opening() {
            testbed.node.tick();
            testbed.send(&batch)?;
        }

        // A flow without an entry would take another way, with the same result. A few may find their buckets full.
        let expected = if cell.is_stateful { cell.flows } else { 0 };
        let tracked = testbed.node.flows();
        ensure!(tracked.abs_diff(expected) <= expected / 100, "the table has {tracked} flows instead of {expected}");
        Ok(testbed)
    }

    /// Sends a round of the workload, and returns its nanoseconds for one flow. That is the median of the batches,
    /// since the thread may lose its CPU in some.
    pub(crate) fn time_round(&mut self) -> Result<f64> {
        self.node.tick();
        let mut times = Vec::new();
        let mut slices = 0;
        while slices < ROUND_SLICES {
            let batch = self.flows.next_workload(SLICE_FRAMES);
            times.push(self.send(&batch)?);
            slices += batch.steps.len();
        }
        Ok(median(times))
    }

    /// Returns the instructions for each packet of the workload, in the flow with the median number of them. It
    /// must follow a round.
    pub(crate) fn trace(&mut self) -> Result<Vec<Trace>> {
        // The clock stays at the start of the last round. Otherwise, on a busy machine, more packets would refresh
        // their flow or their route.
        let program = self.node.program()?.info()?.id();
        let mut interpreter = Interpreter::new(self.object, program, self.pinned.cpu(), self.node.clock())?;
        let mut traces = (0..TRACED_FLOWS).map(|_| self.trace_flow(&mut interpreter)).collect::<Result<Vec<_>>>()?;
        traces.sort_by_key(|packets| packets.iter().map(Vec::len).sum::<usize>());
        Ok(traces.swap_remove(TRACED_FLOWS / 2))
    }

    /// Interprets each packet of the next flow, and then lets the kernel process it. Both must send the same frame.
    fn trace_flow(&mut self, interpreter: &mut Interpreter<'_>) -> Result<Vec<Trace>> {
        let Batch { flows, steps } = self.flows.next_workload(1);
        let mut traces = Vec::new();
        for step in steps {
            let frame = self.flows.frame(flows[0], step)?;
            let run = interpreter.run(&frame)?;
            let sent = self.wrapper.run(&[frame])?.frames.swap_remove(0);
            self.flows.check(flows[0], step, &sent)?;
            ensure!(
                run.action == XDP_TX && run.frame == sent,
                "the interpreter differs from the kernel for {step:?}: action {}, and {:02x?} instead of {sent:02x?}",
                run.action,
                run.frame
            );
            traces.push(run.trace);
        }
        Ok(traces)
    }

    /// Sends a slice for each step. Returns the nanoseconds for one flow.
    fn send(&mut self, Batch { flows, steps }: &Batch) -> Result<f64> {
        let mut ns = 0.0;
        for &step in steps {
            let frames = flows.iter().map(|flow| self.flows.frame(*flow, step)).collect::<Result<Vec<_>>>()?;
            let outcome = self.wrapper.run(&frames)?;
            zip(flows, &outcome.frames).try_for_each(|(flow, frame)| self.flows.check(*flow, step, frame))?;
            ns += outcome.ns;
        }
        Ok(ns)
    }
}
