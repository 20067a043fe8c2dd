mod delivery;
mod errors;
mod persistence;
mod scenarios;
