//! A pipeline of two threads, for the work that reads or writes the whole state.

use std::sync::mpsc;

/// Passes each of `batches` to `consume`, which runs on a second thread with the priority of this
/// one. At most three batches exist at a time. In a simulation, or if no thread can be started,
/// both stages run on this thread.
///
/// # Errors
/// Returns the first error of either stage, which also stops the other stage.
pub(super) fn run<T: Send, C: Send, E: From<C>>(
    batches: impl Iterator<Item = Result<T, E>>,
    mut consume: impl FnMut(T) -> Result<(), C> + Send,
) -> Result<(), E> {
    feed(batches, |batches| -> Result<(), C> {
        for batch in batches {
            consume(batch)?;
        }
        Ok(())
    })
}

/// Like [`run`], but `consume` is called once with all batches, so that it can be a pipeline
/// itself.
pub(super) fn feed<T: Send, C: Send, E: From<C>>(
    mut batches: impl Iterator<Item = Result<T, E>>,
    mut consume: impl FnMut(&mut dyn Iterator<Item = T>) -> Result<(), C> + Send,
) -> Result<(), E> {
    let concurrent_result = std::thread::scope(|scope| {
        if holdfast_core::runtime::simulated() {
            return None;
        }

        let (sender, receiver) = mpsc::sync_channel::<T>(1);
        let consumer = std::thread::Builder::new()
            .name("pipeline".to_owned())
            .spawn_scoped(scope, || consume(&mut receiver.into_iter()))
            .ok()?;

        let producer_result = send_all(batches.by_ref(), sender);
        let consumer_result =
            consumer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));

        // If both stages have failed, the consumer's error is returned, as on a single thread.
        match consumer_result {
            Ok(()) => Some(producer_result),
            Err(error) => Some(Err(E::from(error))),
        }
    });
    if let Some(result) = concurrent_result {
        return result;
    }

    // No second thread is available, so run both stages on this thread.
    let mut producer_result = Ok(());
    let mut until_error = batches.map_while(|batch| match batch {
        Ok(batch) => Some(batch),
        Err(error) => {
            producer_result = Err(error);
            None
        }
    });
    consume(&mut until_error)?;

    producer_result
}

/// Sends the batches up to the first error, and then closes the channel.
fn send_all<T, E>(
    batches: impl Iterator<Item = Result<T, E>>,
    sender: mpsc::SyncSender<T>,
) -> Result<(), E> {
    for batch in batches {
        // Sending fails only after the consumer has failed.
        if sender.send(batch?).is_err() {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_in_either_stage_stops_the_other_and_is_returned() {
        let below =
            |limit: u32| move |number| if number < limit { Ok(number) } else { Err(number) };
        let mut seen = Vec::new();
        let collect = |number| {
            seen.push(number);
            Ok::<_, u32>(())
        };

        assert_eq!(run((0..).map(below(3)), collect), Err(3));
        assert_eq!(seen, [0, 1, 2]);

        assert_eq!(run((0..).map(Ok::<_, u32>), |number| below(5)(number).map(drop)), Err(5));
        assert_eq!(run((0..6).map(Ok::<_, u32>), |number| below(5)(number).map(drop)), Err(5));
    }
}
