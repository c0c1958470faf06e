//! The step before a request is submitted: looking up lazy clients, and checking those of further keyspaces.

use super::sealed::Operation;
use super::{Limit, Mode, Options, Request, State};
use crate::{Client, Result};
use futures_util::future::BoxFuture;
use std::mem;
use std::task::{Context, Poll};

pub(super) struct Lookup<O> {
    operation: O,
    /// Returns what is left of the request's limit.
    running: BoxFuture<'static, Result<Limit>>,
}

async fn look_up<M: Mode>(own: Client<M>, others: Vec<Client>, limit: Limit) -> Result<Limit> {
    let timeout = if let Limit::Timeout(timeout) = limit { timeout } else { None };
    let mut options = Options { timeout, ..Options::default() };
    own.look_up(&mut options).await?;
    for other in others {
        own.accept(&other, &mut options).await?;
    }
    Ok(if timeout.is_some() { Limit::Timeout(options.timeout) } else { limit })
}

impl<T, O: Operation, M: Mode, F> Request<'_, T, O, M, F> {
    #[inline]
    pub(super) fn needs_lookup(&self) -> bool {
        match &self.state {
            State::New(operation, _) => self.client.keyspace_id().is_none() || !operation.others().is_empty(),
            state => matches!(state, State::LookingUp(_)),
        }
    }

    /// Runs the lookup. Afterwards the request is ready to be submitted, or invalid.
    #[cold]
    pub(super) fn poll_lookup(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut lookup = match mem::replace(&mut self.state, State::Done) {
            State::New(operation, limit) => {
                let running = Box::pin(look_up(self.client.clone(), operation.others().to_vec(), limit));
                Box::new(Lookup { operation, running })
            }
            State::LookingUp(lookup) => lookup,
            _ => return Poll::Ready(()),
        };
        let Poll::Ready(result) = lookup.running.as_mut().poll(cx) else {
            self.state = State::LookingUp(lookup);
            return Poll::Pending;
        };
        self.state = result.map_or_else(State::Invalid, |limit| State::New(lookup.operation, limit));
        Poll::Ready(())
    }
}
