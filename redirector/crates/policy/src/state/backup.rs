//! Backup file of a cluster: the configuration, its version, and the members. JSON with a checksum, so that a damaged
//! or edited file is not restored.

use redirector_config::ConfigVersion;
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use super::{ClusterState, LogIndex, MemberState};

/// Format of the file.
const FORMAT: u32 = 1;

/// A member of the cluster at the time of the backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's id in Raft and certificates.
    pub id: NodeId,
    /// Address of its agent.
    pub address: String,
    /// `node`, `drained` (also while it drains) or `witness`.
    pub role: String,
}

/// Content of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// Id of the cluster.
    pub cluster: u32,
    /// Version of the configuration.
    pub version: ConfigVersion,
    /// Index of the last applied log entry.
    pub index: LogIndex,
    /// Members of the cluster.
    pub members: Vec<Member>,
    /// The configuration as TOML.
    pub text: String,
}

/// The JSON document in the file.
#[derive(Serialize, Deserialize)]
struct Stored {
    format: u32,
    crc32c: u32,
    backup: Backup,
}

/// The format field, which all versions can read.
#[derive(Deserialize)]
struct Format {
    format: u32,
}

/// Why a backup file cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// It is not a backup, or it is incomplete.
    #[error("this is not a complete backup file: create one with `redirector backup FILE` ({0})")]
    Foreign(String),
    /// The checksum is wrong.
    #[error("the backup is damaged or was edited: its checksum is wrong, and nothing was restored")]
    Damaged,
    /// A newer version wrote it.
    #[error("the backup is of format {0}, but this version reads formats up to {FORMAT}: upgrade this node")]
    Newer(u32),
}

impl Backup {
    /// Creates a backup of a cluster's committed state.
    pub fn of(cluster: u32, state: &ClusterState) -> Self {
        let members = state.members.iter().map(|(&id, member)| Member {
            id,
            address: member.address.clone(),
            role: match member.state() {
                MemberState::Witness => "witness",
                _ if member.draining => "drained",
                _ => "node",
            }
            .to_owned(),
        });
        Self {
            cluster,
            version: state.config.version,
            index: state.index,
            members: members.collect(),
            text: state.config.content.text.to_string(),
        }
    }

    fn checksum(&self) -> Result<u32, serde_json::Error> {
        Ok(crc32c::crc32c(&serde_json::to_vec(self)?))
    }

    /// Encodes the backup for a file.
    pub fn seal(&self) -> Result<Vec<u8>, serde_json::Error> {
        let stored = Stored { format: FORMAT, crc32c: self.checksum()?, backup: self.clone() };
        let mut bytes = serde_json::to_vec_pretty(&stored)?;
        bytes.push(b'\n');
        Ok(bytes)
    }

    /// Reads a backup file.
    pub fn open(bytes: &[u8]) -> Result<Self, BackupError> {
        match serde_json::from_slice(bytes).map_err(not_a_backup)? {
            Format { format: FORMAT } => {}
            Format { format } => return Err(BackupError::Newer(format)),
        }
        let Stored { crc32c, backup, .. } = serde_json::from_slice(bytes).map_err(not_a_backup)?;
        if backup.checksum().map_err(not_a_backup)? == crc32c { Ok(backup) } else { Err(BackupError::Damaged) }
    }
}

fn not_a_backup(error: serde_json::Error) -> BackupError {
    BackupError::Foreign(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup() -> Backup {
        let member = Member { id: NodeId(3), address: "10.0.0.3:4201".to_owned(), role: "witness".to_owned() };
        Backup {
            cluster: 7,
            version: ConfigVersion(4),
            index: LogIndex(900),
            members: vec![member],
            text: "[node]\nid = 1\n".to_owned(),
        }
    }

    #[test]
    fn damaged_backup_is_rejected() {
        let bytes = backup().seal().unwrap();
        assert_eq!(Backup::open(&bytes), Ok(backup()));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 4;
            let read = Backup::open(&damaged);
            assert!(read.is_err() || read == Ok(backup()), "byte {at} was flipped: {read:?}");
            // The second to last byte ends the JSON.
            assert!(Backup::open(&bytes[..at.min(bytes.len() - 2)]).is_err(), "cut at {at}");
        }
        let newer = String::from_utf8(bytes).unwrap().replace("\"format\": 1", "\"format\": 2");
        let rejected = Backup::open(newer.as_bytes()).unwrap_err();
        assert!(rejected.to_string().contains("upgrade this node"), "{rejected}");
    }
}
