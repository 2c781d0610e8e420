//! Services of Kubernetes. Only the long tests build the controller, and start a control plane.

mod long;
mod managed;
