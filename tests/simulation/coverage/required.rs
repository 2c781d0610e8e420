//! What the seeds of CI must reach. Other values need a kernel, a real agent, or settings and faults that few seeds draw.

use redirector_ebpf::reason::Reason;
use redirector_policy::backend::record::BackendPhase;
use redirector_status::problem::ProblemKind;

use super::Dimension;

const BACKEND_PHASES: &[BackendPhase] = {
    use BackendPhase::*;
    &[Alive, Active, Standby, Joining, Partial, Busy, Draining, Drained, Suspect, NotReady, Down, Panic, Removed]
};

const PROBLEMS: &[ProblemKind] = {
    use ProblemKind::*;
    &[
        AgentDown,
        AgentPortBlocked,
        HeartbeatsLost,
        NodeIsolated,
        NodeDown,
        LinkFaulty,
        BackendDown,
        BackendBusy,
        PathDown,
        ServiceDown,
        ServiceDegraded,
        VipNotHeld,
        NoQuorum,
        NodeUnhealthy,
        NodeOverloaded,
        NotRedundant,
    ]
};

const REASONS: &[Reason] = {
    use Reason::*;
    &[
        Served,
        Delivered,
        NatReply,
        Forwarded,
        ForwardedFinal,
        ShedNewFlow,
        HeartbeatReplied,
        HeartbeatAccepted,
        HeartbeatReplayed,
        FlowInserted,
        NoPathAlive,
        FlowRedispatched,
    ]
};

impl Dimension {
    /// Returns whether seeds must reach the value with this number. In most dimensions, they must reach all.
    pub(super) fn requires(self, value: u8) -> bool {
        match self {
            Self::BackendPhase => BACKEND_PHASES.iter().any(|phase| *phase as u8 == value),
            Self::Problem => PROBLEMS.iter().any(|kind| *kind as u8 == value),
            Self::Reason => REASONS.iter().any(|reason| *reason as u8 == value),
            _ => true,
        }
    }
}
