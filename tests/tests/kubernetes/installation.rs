//! The chart and the agent: installing, upgrading and uninstalling, and nodes that come and go.
