//! Tests that drive shims as the daemon does, on two nodes in network namespaces with a fake cluster store. A failed
//! test leaves nothing behind: the namespaces are unnamed, and shims are killed together with their jobs.

mod harness;
mod lifecycle;
mod migration;
