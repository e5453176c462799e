//! QMP against real QEMUs, and against peers that break every rule.

mod corpus;
mod faithful;
mod hostile;
mod real;
