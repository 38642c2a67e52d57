//! `migd exec`, `migd run -it` and `migd attach`, through pipes and through a real terminal.

mod pipes;
mod shell;
