mod memory;
mod workload;
