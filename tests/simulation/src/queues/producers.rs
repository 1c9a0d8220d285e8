//! The clients that send jobs: alone, in bulk, and in transactions that commit or abort.

use krita_proto::queue::{JobIds, delay_until};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;

use super::history::{Job, Outcome};
use super::writes::{self, Form};
use super::{Board, queue_name};
use crate::scenario::Phase;
use crate::scenario::client::Client;

const GROUPS: [&str; 6] = ["", "", "", "a", "b", "c"];

/// The deduplication id changes after this many jobs, so that both producers use each one at about the same time.
const JOBS_PER_ID: usize = 16;

pub(super) async fn work(board: Board, mut client: Client) {
    while client.phase() < Phase::Quiet {
        let form = client.pick(&[
            Form::Standalone,
            Form::Standalone,
            Form::WithEffect,
            Form::WithEffect,
            Form::Aborting,
        ]);
        let (write, count) = (writes::begin(&board, &client, form), client.pick(&[1, 1, 1, 2, 5]));
        let mut ids = JobIds::new(client.now().as_millis() as u64, client.random().next());
        let sends = (0..count).map(|_| draw_job(&board, &client, ids.next_id(), write)).collect();
        let outcome = writes::commit(&board, &mut client, write, form, sends).await;
        let event = match form {
            Form::Aborting => "aborted sends",
            _ if outcome != Outcome::Applied => "failed sends",
            Form::WithEffect => "transactional sends",
            Form::Standalone if count > 1 => "bulk sends",
            Form::Standalone => "standalone sends",
        };
        client.count(event);
        client.pause(30, 450).await;
    }
}

/// Records a new job, and returns the operation that sends it.
fn draw_job(board: &Board, client: &Client, id: String, write: usize) -> Wire {
    let lead_ms = if board.borrow().is_distant(board.borrow().jobs.len()) { 86_400_000 } else { 0 };
    let log_time_ms = board.borrow().log_time_ms.map(|time_ms| time_ms + lead_ms);
    let (jobs, random) = (&mut board.borrow_mut().jobs, client.random());
    let number = jobs.len();
    let send = v1::OperationSend {
        queue: queue_name().into(),
        // A large body is neither stored inline nor cached with its key.
        body: format!("{number}{}", " ".repeat(client.pick(&[0, 0, 0, 1_500]))).into(),
        id,
        delay_ms: match log_time_ms {
            _ if random.chance(0.25) => random.between(100, 1_500),
            Some(time_ms) if random.chance(0.15) => delay_until(time_ms + random.between(0, 3_000)),
            Some(_) | None => 0,
        },
        group: client.pick(&GROUPS).to_owned(),
        deduplication_id: if random.chance(0.25) {
            (number / JOBS_PER_ID).to_string()
        } else {
            String::new()
        },
    };
    jobs.push(Job {
        send: send.clone(),
        write,
        deaths: Vec::new(),
        redriven: None,
        was_found: false,
        edit: None,
    });
    Wire::Send(send)
}
