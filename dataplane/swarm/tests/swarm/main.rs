//! Tests of the planner, alone and in simulated swarms.

mod cost;
mod rules;
mod scenarios;
mod sim;
