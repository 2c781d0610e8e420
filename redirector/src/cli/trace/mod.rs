//! `trace`: the decisions of all nodes for matching packets, live.

mod capture;
mod filter;
mod peers;

use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use capture::Capture;
use filter::Filter;
use peers::Peers;
use redirector_base::signals::ProcessSignals;
use redirector_base::worker::runtime;
use redirector_dataplane::program::load;

use super::output::{Output, Reader};
use super::target::Target;
use crate::api::trace::{READ_INTERVAL, TraceOptions, Traced, Tracer};
use crate::api::view::Source as _;

#[derive(Debug, clap::Args)]
pub(super) struct Trace {
    #[command(flatten)]
    filter: Filter,
    /// Stop after this many packets.
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Stop after this time, such as 10s.
    #[arg(long, value_name = "TIME", value_parser = redirector_config::parse_duration)]
    duration: Option<Duration>,
    /// Also write the first 512 bytes of each packet to this file, as it leaves a node.
    #[arg(long, value_name = "FILE")]
    pcap: Option<PathBuf>,
    /// Trace only this node. A node handles packets more slowly while it is traced.
    #[arg(long)]
    local: bool,
    /// Replace a trace that is running or was killed.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    output: Output,
}

impl Trace {
    pub(super) fn run(self) -> Result<()> {
        let options = TraceOptions { filter: self.filter.compile()?, captures: self.pcap.is_some(), force: self.force };
        let local = self.target.local_maps()?;
        let peers = Peers {
            source: &self.target,
            names: &local.names,
            nodes: if self.local { Vec::new() } else { local.peers()? },
            id: getrandom::u64().ok().context("cannot get a random number")?,
        };

        // Listen first: a signal that kills this process would leave the trace on.
        let runtime = runtime()?;
        let signals = runtime.block_on(async { ProcessSignals::listen() })?;
        let tracer = Tracer::start(&load::directory(&self.target.pins()?), &options)?;
        let mut printer = Printer {
            output: self.output,
            capture: self.pcap.as_deref().map(Capture::create).transpose()?,
            remaining: self.count.unwrap_or(u64::MAX),
        };

        let (traced, from_peers) = mpsc::channel();
        thread::scope(|scope| {
            let (_keep_polling, stop) = mpsc::channel();
            scope.spawn(move || peers.follow(options, &traced, &stop));
            runtime.block_on(self.follow(signals, tracer, &from_peers, &mut printer))
        })?;
        from_peers.try_iter().try_for_each(|last| printer.print(last))?;
        printer.capture.map_or(Ok(()), Capture::finish)
    }

    async fn follow(
        &self,
        mut signals: ProcessSignals,
        mut tracer: Tracer,
        from_peers: &Receiver<Traced>,
        printer: &mut Printer,
    ) -> Result<()> {
        let mut read = tokio::time::interval(READ_INTERVAL);
        let end = tokio::time::sleep(self.duration.unwrap_or(Duration::MAX));
        tokio::pin!(end);
        while printer.remaining > 0 {
            tokio::select! {
                _ = signals.next() => break,
                () = &mut end => break,
                _ = read.tick() => {
                    printer.print(tracer.read())?;
                    from_peers.try_iter().try_for_each(|traced| printer.print(traced))?;
                }
            }
        }
        // XDP records a packet after its decision, so the packet of the last line may not have been read yet.
        printer.print(tracer.read())
    }
}

/// Prints decisions, and writes their packets.
struct Printer {
    output: Output,
    capture: Option<Capture>,
    /// Number of decisions that may still be printed.
    remaining: u64,
}

impl Printer {
    fn print(&mut self, Traced { decisions, packets }: Traced) -> Result<()> {
        if let Some(capture) = &mut self.capture {
            capture.write(&packets)?;
        }
        for record in decisions {
            if self.remaining == 0 {
                break;
            }
            self.remaining = match self.output.line(&record, || record.to_string())? {
                Reader::Present => self.remaining - 1,
                Reader::Gone => 0,
            };
        }
        Ok(())
    }
}
