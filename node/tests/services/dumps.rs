//! The dump services with a real controller and a scripted dump source: the admin API, and the APIs
//! used by legacy gateways, schedulers and agent clients.

mod admin;
mod agent;
mod control;
mod harness;
mod reader;
