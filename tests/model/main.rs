//! Model tests. They apply random and handwritten sequences of operations (histories) to both the
//! broker state machine and the reference model, and compare the results.

mod coverage;
mod describe;
mod harness;
mod histories;
mod operations;
mod oracle;
mod regressions;
mod scenarios;
mod strategies;
