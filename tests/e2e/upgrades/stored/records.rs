//! Decodes stored records with today's types, and encodes them again. A field that has a new name would otherwise
//! take its default, and no reader would notice.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use redirector_base::file;
use redirector_cluster::raft::message::Snapshot;
use redirector_policy::codec::{self, CHECKSUM, HEADER, Kind};
use redirector_policy::event::LoggedEvent;
use redirector_policy::state::{Command, Content};
use redirector_status::history::OutageLog;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Stored, ensure_contains};

/// All kinds of commands in format 1, except `SetSupportedVersions`: only a cluster of two different builds proposes it.
const COMMANDS: &str = "AdmitBackends Apply ChangeGroup ClearPreviousOwners CompleteDrain Demote Drain Join JoinWitness \
    KeyRotationStep Leave MoveSlots MoveVip NodeDown NodeSyncing NodeUp PlanVips PoolSteps Promote RaiseClusterVersion \
    RemoveDisk ReportDrill ResumeDrain Rollout RolloutStep RotateKeys SetActive SetDownBackends SetDrainProgress \
    SetManagedObjects SetMemberKeys SetNames SetPanicMode SetPreviousPools SetResolvedBackends SetSlowStart SetWeights \
    StartDrill Switchover Undrain";

fn ensure_unchanged(stored: &Value, decoded: &impl Serialize) -> Result<()> {
    // By way of text, since a `Value` cannot be made from a `u128`.
    ensure_contains(&serde_json::from_str(&serde_json::to_string(decoded)?)?, stored)
}

/// Checks each intact frame of a kind in the files of a directory, and returns the payloads. It finds them by their
/// header, and so needs no reader for the database around them.
fn check_frames<T: Serialize + DeserializeOwned>(data: &Path, kind: Kind) -> Result<Vec<Value>> {
    let mut payloads = Vec::new();
    for entry in data.read_dir()? {
        let path = entry?.path();
        let bytes = if path.is_file() { fs::read(&path)? } else { continue };
        for start in memchr::memmem::find_iter(&bytes, &[kind as u8, 1]) {
            let Some(frame) = frame_at(&bytes[start..]) else { continue };
            let key = codec::key(frame).context("no key")?;
            let stored: Value = codec::open(kind, key, frame)?;
            let name = || format!("{kind:?} {:.200}", stored.to_string());
            let decoded: T = codec::open(kind, key, frame).with_context(name)?;
            ensure_unchanged(&stored, &decoded).with_context(name)?;
            payloads.push(stored);
        }
    }
    Ok(payloads)
}

fn frame_at(bytes: &[u8]) -> Option<&[u8]> {
    let length = u32::from_le_bytes(bytes.get(4..8)?.try_into().ok()?) as usize;
    bytes.get(..HEADER + length + CHECKSUM).filter(|frame| codec::verified_payload(frame).is_ok())
}

#[test]
fn records_keep_all_their_fields() -> Result<()> {
    let single = Stored::unpack("single")?;
    let cluster = Stored::unpack("cluster")?;
    let mut kinds = BTreeSet::new();
    for host in [single.path("lb1"), cluster.path("lb1"), cluster.path("lb2"), cluster.path("lb3")] {
        let data = host.join("var/lib/redirector");
        for command in check_frames::<Command>(&data, Kind::Command)? {
            kinds.extend(command.as_object().context("no command")?.keys().cloned());
        }
        ensure!(!check_frames::<Snapshot>(&data, Kind::Snapshot)?.is_empty());
        ensure!(check_frames::<Content>(&data, Kind::Content)?.len() == 1);

        let committed: Value = serde_json::from_slice(&fs::read(data.join("committed.json"))?)?;
        ensure_unchanged(&committed["record"], &redirector_agent::config::store::peek(&data)?)?;
        let outages = fs::read_to_string(data.join("availability.json"))?;
        ensure_unchanged(&file::open("1", &outages)?, &file::open::<OutageLog>("1", &outages)?)?;
        for line in fs::read_to_string(data.join("events.log"))?.lines() {
            ensure_unchanged(&file::open("1", line)?, &file::open::<LoggedEvent>("1", line)?)?;
        }
    }
    ensure!(kinds.iter().eq(COMMANDS.split(' ')), "the logs have {kinds:?}");
    Ok(())
}
