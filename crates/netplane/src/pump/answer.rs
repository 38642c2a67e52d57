//! The way back for the answer to one command.
//!
//! All answers travel as one type: a channel for each of theirs would be a seventh of this crate's code.

use std::any::Any;
use std::marker::PhantomData;

use crossbeam::channel::{Receiver, Sender, bounded};

use crate::error::NetError;

/// The net thread's end.
pub(crate) struct Answer<T>(Sender<Box<dyn Any + Send>>, PhantomData<fn(T)>);

/// The end of whoever asks.
#[derive(Debug)]
pub(crate) struct Awaited<T>(Receiver<Box<dyn Any + Send>>, PhantomData<fn() -> T>);

pub(crate) fn channel<T>() -> (Answer<T>, Awaited<T>) {
    let (sender, receiver) = bounded(1);
    (Answer(sender, PhantomData), Awaited(receiver, PhantomData))
}

impl<T: Send + 'static> Answer<T> {
    /// Returns whether anybody still waits for it.
    pub(crate) fn send(self, value: T) -> bool {
        self.0.send(Box::new(value)).is_ok()
    }
}

impl<T: 'static> Awaited<T> {
    pub(crate) fn wait(self) -> Result<T, NetError> {
        let value = self.0.recv().map_err(|_| NetError::Stopped)?;
        Ok(*value.downcast().expect("it was sent as this type"))
    }
}
