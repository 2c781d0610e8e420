//! Further cases of drains and of dead backends.

mod half_closed;
mod new_flows;
