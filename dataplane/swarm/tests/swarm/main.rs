//! Tests of the planner, alone and in simulated swarms.

mod rules;
mod scenarios;
mod sim;
