//! Errors and their exit codes.

use std::process::ExitCode;

use crate::admin::OperatorError;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Usage(&'static str),

    #[error(transparent)]
    Start(#[from] service_kit::StartError),
    #[error(transparent)]
    Operator(#[from] OperatorError),
}

impl Error {
    pub fn exit_code(&self) -> ExitCode {
        match self {
            Self::Operator(OperatorError::SameService { .. }) => ExitCode::from(2),
            Self::Operator(_) => ExitCode::FAILURE,
            _ => ExitCode::from(2),
        }
    }
}
