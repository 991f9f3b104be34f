mod edges;
mod json;
mod matrix;
