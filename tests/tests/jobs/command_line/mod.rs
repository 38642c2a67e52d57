//! The command line as its users type it: habits from other tools, the manual's examples, and use without root.

mod examples;
mod group;
mod habits;
mod manual;
mod untrusted_text;
