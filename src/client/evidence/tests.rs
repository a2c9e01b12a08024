mod checkpoint;
mod export;
mod hostile;
mod receipt;

pub(crate) use hostile::seeds;
