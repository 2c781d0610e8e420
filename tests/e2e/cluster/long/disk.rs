//! Bit flips on a node's disk.

use std::fs;

use anyhow::{Context, Result, ensure};
use lab::testbed::{Config, Topology};
use redirector_cluster::raft::message::{Entry, Snapshot};
use redirector_policy::codec;
use redirector_policy::codec::Kind;

use crate::harness::consensus::{apply_change, consensus_status, have_applied_config, slot_tables_match};
use crate::harness::traffic::finish_lossless;
use crate::harness::views::wait_for_event;
use crate::harness::{Cluster, wait_until};

/// Flips a bit in all copies of the last record of a kind.
fn flip_bit(cluster: &Cluster, node: &str, kind: Kind) -> Result<()> {
    let path = cluster.data_dir(node).join("raft.redb");
    let mut bytes = fs::read(&path)?;
    let is_record = |at: usize| {
        let length = u32::from_le_bytes(bytes[at + 4..at + 8].try_into().ok()?) as usize;
        let frame = bytes.get(at..at + 16 + length + 4)?;
        let index = codec::key(frame)?;
        let is_whole = match kind {
            Kind::Snapshot => codec::open::<Snapshot>(kind, index, frame).is_ok(),
            _ => codec::open_packed::<Entry>(kind, index, frame).is_ok(),
        };
        is_whole.then_some((index, at + 16 + length / 2))
    };
    // Kind, format, and whether the payload is compressed.
    let is_header = |at: &usize| matches!(bytes[*at..at + 4], [found, 1..=9, 0..=1, 0] if found == kind as u8);
    let starts = (0..bytes.len() - 16).filter(is_header);
    let records: Vec<(u64, usize)> = starts.filter_map(is_record).collect();
    let last = records.iter().map(|(index, _)| *index).max().with_context(|| format!("no {kind:?} on the disk"))?;
    records.iter().filter(|(index, _)| *index == last).for_each(|(_, offset)| bytes[*offset] ^= 0x10);
    Ok(fs::write(&path, bytes)?)
}

#[test]
fn bit_flip_on_disk_is_repaired_from_peers() -> Result<()> {
    let topology = Topology::for_test("flipped");
    let mut cluster = Cluster::up(&topology, Config::standard(&topology).with_echo())?;
    let nodes = cluster.lab.nodes();
    for seconds in 50..55 {
        apply_change(&mut cluster, "n1", seconds)?;
    }
    wait_until("all nodes have applied the changes", || have_applied_config(&cluster, &nodes))?;
    let traffic = cluster.start_workload()?;
    let agent = || cluster.lab.process("n3-agent");
    for kind in [Kind::Entry, Kind::Snapshot] {
        agent()?.stop()?;
        flip_bit(&cluster, "n3", kind)?;
        cluster.lab.start_agent("n3")?;
        wait_until(&format!("n3 has repaired the damaged {kind:?}"), || {
            let status = consensus_status(&cluster, "n3")?;
            Ok(status["log"]["damaged"] == 1 && status["log"]["repaired"] == 1 && status["role"] == "follower")
        })?;
        wait_until("all nodes have the same slot table", || slot_tables_match(&cluster))?;
        let status = consensus_status(&cluster, "n3")?;
        ensure!(status["log"]["rejoins"] == 0, "{kind:?}: {status}");
        // The repair must be on disk.
        agent()?.stop()?;
        cluster.lab.start_agent("n3")?;
        wait_until("n3 follows", || Ok(consensus_status(&cluster, "n3")?["role"] == "follower"))?;
        ensure!(consensus_status(&cluster, "n3")?["log"]["damaged"] == 0, "{kind:?} is still damaged");
    }
    // Damage the file under a running agent, then kill the agent, so that the file was not closed.
    flip_bit(&cluster, "n3", Kind::Entry)?;
    agent()?.kill()?;
    cluster.lab.start_agent("n3")?;
    cluster.lab.wait_for_voters()?;
    for words in ["Raft log: 1 entries, 0 snapshots", "0 entries, 1 snapshots", "the last ones from n"] {
        wait_for_event(&cluster, "n3", words)?;
    }
    for node in ["n1", "n2"] {
        ensure!(consensus_status(&cluster, node)?["log"]["damaged"] == 0, "{node} reports damage too");
    }
    let output = apply_change(&mut cluster, "n3", 99)?;
    ensure!(output.contains("committed: "), "{output}");
    wait_until("all nodes have applied it", || {
        Ok(have_applied_config(&cluster, &nodes)? && slot_tables_match(&cluster)?)
    })?;
    finish_lossless(traffic)
}
