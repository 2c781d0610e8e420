//! Writes an Event when a problem begins, and another one when it ends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::ObjectReference;
use kube::Client;
use kube::runtime::events::{Event, EventType, Recorder};

use crate::api;

/// Time after which an Event is written again. Kubernetes deletes Events after an hour.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30 * 60);

/// Time for which a problem must last, if it also occurs during a normal start or rollout.
const GRACE_PERIOD: Duration = Duration::from_secs(8);

/// The same for a pod that waits. Agents join one at a time.
const WAITING_PERIOD: Duration = Duration::from_secs(60);

/// Limits of the time between two Events whose note differs.
const REWRITE_PAUSE_MIN: Duration = Duration::from_secs(2);
const REWRITE_PAUSE_MAX: Duration = Duration::from_secs(120);

/// The API server rejects a longer note.
const NOTE_BYTES_MAX: usize = 1024;

/// The reason of an Event. Kubernetes shows the name of the variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    /// A Service does not get what it asks for, or the chart's values are invalid.
    Refused,
    /// A Service is served, although its class is no longer selected.
    ClassNotSelected,
    /// Clients cannot use a Service.
    Unavailable,
    /// Some clients of a Service fail, or one of its workers does.
    Degraded,
    /// A Node cannot get traffic.
    Skipped,
    /// A pod of the DaemonSet waits for its agent, or for other pods.
    Waiting,
    /// A pod of the DaemonSet has a fault that needs an operator.
    CannotServe,
    /// An earlier problem has ended.
    Resolved,
}

impl Reason {
    /// Returns how long a problem must last before its first Event.
    fn grace_period(self) -> Duration {
        match self {
            Self::Unavailable | Self::Degraded | Self::CannotServe => GRACE_PERIOD,
            Self::Waiting => WAITING_PERIOD,
            Self::Refused | Self::ClassNotSelected | Self::Skipped | Self::Resolved => Duration::ZERO,
        }
    }
}

/// A present problem of an object.
pub(crate) struct Warning {
    pub(crate) object: ObjectReference,
    pub(crate) reason: Reason,
    /// The cause and the fix.
    pub(crate) note: String,
}

/// The UID of an object, and a reason.
type Key = (Option<String>, Reason);

struct OpenWarning {
    object: ObjectReference,
    since: Instant,
    written: Option<Written>,
}

struct Written {
    note: String,
    at: Instant,
    /// Time until another note is written. It doubles, since a note may have figures that change all the time.
    pause: Duration,
}

pub(crate) struct Events {
    client: Client,
    known: BTreeMap<Key, OpenWarning>,
}

impl Events {
    pub(crate) fn new(client: &Client) -> Self {
        Self { client: client.clone(), known: BTreeMap::new() }
    }

    /// Takes all present problems, and writes the Events that are due. A failed write holds up no other.
    pub(crate) async fn update(&mut self, warnings: &[Warning]) -> Result<()> {
        let mut result = Ok(());
        for warning in warnings {
            result = result.and(self.write_if_due(warning).await);
        }

        let present: BTreeSet<Key> = warnings.iter().map(Warning::key).collect();
        for ((_, reason), ended) in self.known.extract_if(.., |key, _| !present.contains(key)) {
            if ended.written.is_some() {
                let note = format!("the warning {reason:?} no longer applies");
                // The namespace of the object may have been deleted.
                let _ = publish(&self.client, &ended.object, Reason::Resolved, &note).await;
            }
        }
        result
    }

    async fn write_if_due(&mut self, warning: &Warning) -> Result<()> {
        let Warning { object, reason, note } = warning;
        let known = self.known.entry(warning.key()).or_insert_with(|| OpenWarning {
            object: object.clone(),
            since: Instant::now(),
            written: None,
        });
        let is_due = match &known.written {
            None => known.since.elapsed() >= reason.grace_period(),
            Some(last) if last.note == *note => last.at.elapsed() >= REPEAT_INTERVAL,
            Some(last) => last.at.elapsed() >= last.pause,
        };

        if is_due {
            publish(&self.client, object, *reason, note).await?;
            tracing::warn!(kind = object.kind, namespace = object.namespace, name = object.name, "{note}");
            let pause = known.written.as_ref().map_or(REWRITE_PAUSE_MIN, |last| REWRITE_PAUSE_MAX.min(2 * last.pause));
            known.written = Some(Written { note: note.clone(), at: Instant::now(), pause });
        }
        Ok(())
    }
}

impl Warning {
    fn key(&self) -> Key {
        (self.object.uid.clone(), self.reason)
    }
}

async fn publish(client: &Client, object: &ObjectReference, reason: Reason, note: &str) -> Result<()> {
    let event = Event {
        type_: if reason == Reason::Resolved { EventType::Normal } else { EventType::Warning },
        reason: format!("{reason:?}"),
        note: Some(note[..note.floor_char_boundary(NOTE_BYTES_MAX)].to_owned()),
        action: "Serve".to_owned(),
        secondary: None,
    };
    // A reused recorder would count another problem as a repetition, and keep the old note.
    let recorder = Recorder::new(client.clone(), env!("CARGO_PKG_NAME").into());
    api::request(recorder.publish(&event, object)).await.with_context(|| format!("cannot write the Event `{note}`"))
}
