//! Supervision of an application: starts it, restarts it when it ends or shows no sign of life, and takes its node or
//! backend out of service after repeated failures.
//!
//! [`SupervisorStateMachine`] makes the decisions, without processes, sockets and clock. `redirector supervise` carries
//! them out. For a backend, the nodes' probes see the result at a health endpoint. With `--group`, the crate
//! `redirector_standby` does all that.

pub(crate) mod command;
mod drain_marker;
mod group;
mod health_endpoint;
mod keepalive;
mod node_drain;
mod process;
mod sign_of_life;
mod state_machine;

pub(super) use health_endpoint::HealthEndpoint;
pub(super) use keepalive::KeepaliveListener;
pub(super) use node_drain::NodeDrain;
pub(super) use process::SupervisedProcess;
pub(super) use state_machine::{Policy, SupervisorAction, SupervisorStateMachine};
