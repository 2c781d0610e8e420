//! Checks messages before Raft sees them. Raft trusts its peers and panics on impossible messages. A peer that has lost
//! acknowledged entries, or that sends false data, is rejected here instead.

use raft::eraftpb::{Message, MessageType};
use raft::{Raft, Storage};
use redirector_policy::codec::FrameError;
use redirector_policy::state::Command;

/// Larger indexes are invalid, and sums with them might overflow.
const INDEX_MAX: u64 = u64::MAX / 4;

/// Returns whether a correct peer can have sent a message.
pub(super) fn is_plausible<S: Storage>(raft: &Raft<S>, message: &Message) -> bool {
    let last = raft.raft_log.last_index();
    let numbers = [message.index, message.commit, message.term, message.log_term, message.reject_hint];
    if message.term == 0 || numbers.iter().any(|&number| number > INDEX_MAX) {
        return false;
    }
    match message.get_msg_type() {
        MessageType::MsgHeartbeat => message.commit <= last,
        MessageType::MsgAppend => are_entries_plausible(raft, message),
        MessageType::MsgAppendResponse => message.index <= last,
        MessageType::MsgSnapshot => {
            let metadata = message.get_snapshot().get_metadata();
            metadata.term <= message.term && metadata.index <= INDEX_MAX
        }
        MessageType::MsgTimeoutNow => message.from == raft.leader_id && message.term == raft.term,
        _ => true,
    }
}

/// Returns whether the entries are consecutive and intact, and do not contradict committed ones.
fn are_entries_plausible<S: Storage>(raft: &Raft<S>, message: &Message) -> bool {
    let log = &raft.raft_log;
    let mut before = (message.index, message.log_term);
    message.entries.iter().all(|entry| {
        let follows = entry.index == before.0 + 1 && entry.term >= before.1 && entry.term <= message.term;
        before = (entry.index, entry.term);
        let contradicts = entry.index <= log.committed
            && entry.index >= log.first_index()
            && log.term(entry.index).is_ok_and(|term| term != entry.term);
        // A change of voters or learners has its command in the context, and Raft's own encoding as data.
        let command = if entry.context.is_empty() { &entry.data } else { &entry.context };
        follows && !contradicts && is_intact(command)
    })
}

/// Returns whether a command is intact. A command of a newer format counts as intact: this node stops when it is
/// committed.
fn is_intact(command: &[u8]) -> bool {
    command.is_empty() || !matches!(Command::open(command), Err(FrameError::Damaged))
}
