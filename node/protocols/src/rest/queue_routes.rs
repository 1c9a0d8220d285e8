//! The rows of the route table for queues.

use krita_proto::queue::{ID_DIGITS, JOBS_MAX, QUEUE_NAME_BYTES_MAX};

use super::bodies::jobs::{QueueJobChanged, QueueJobFound, QueueRescheduleBody};
use super::bodies::queues::{
    ID_PATTERN, Queue, QueueAckBody, QueueChanged, QueueExtendBody, QueueJobPage, QueueJobsReceived,
    QueueJobsSent, QueueJobsUpdated, QueueNackBody, QueuePage, QueueRedriveBody, QueueSendBody,
    QueueSettings, QueueSettingsBody,
};
use super::durations::DURATION_PATTERN;
use super::queues;
use super::routes::{
    Access, Class, Content, IDEMPOTENCY_KEY, IDEMPOTENCY_SCOPE, Kind, Operation, Parameter, READ_ERRORS,
    ResponseSpec, Route, TIMEOUT,
};

pub(super) const ROUTES: &[Route] = &[
    Route { path: "/v1/queues", operations: &[LIST] },
    Route { path: "/v1/queues/{queue}", operations: &[SHOW, CONFIGURE, DELETE] },
    Route { path: "/v1/queues/{queue}/jobs", operations: &[PEEK, SEND, PURGE] },
    Route { path: "/v1/queues/{queue}/receive", operations: &[RECEIVE] },
    Route { path: "/v1/queues/{queue}/ack", operations: &[ACK] },
    Route { path: "/v1/queues/{queue}/nack", operations: &[NACK] },
    Route { path: "/v1/queues/{queue}/extend", operations: &[EXTEND] },
    Route { path: "/v1/queues/{queue}/redrive", operations: &[REDRIVE] },
    Route { path: "/v1/queues/{queue}/withdraw", operations: &[WITHDRAW] },
    Route { path: "/v1/queues/{queue}/job", operations: &[GET, RESCHEDULE, CANCEL] },
];

const NAME: Parameter = Parameter::path(
    "queue",
    Kind::Text { min: 1, max: QUEUE_NAME_BYTES_MAX },
    "The queue's name, percent-encoded, including any slash. It has no control characters, and a { must \
                  start a hash tag. Permissions are those on the name followed by a slash.",
);
const PAGE: Kind = Kind::Number { min: 1, max: JOBS_MAX as u32 };
const DURATION: Kind = Kind::Pattern(DURATION_PATTERN, 1);
const LIST_CURSOR: Parameter = Parameter::query(
    "cursor",
    Kind::Text { min: 0, max: QUEUE_NAME_BYTES_MAX },
    "The cursor from the previous response.",
);
const PEEK_CURSOR: Parameter = Parameter { kind: Kind::Text { min: 0, max: 4 * 1024 }, ..LIST_CURSOR };
const CHANGE_CURSOR: Parameter = Parameter::query(
    "cursor",
    Kind::Pattern("^[a-z0-9.-]*$", 0),
    "The cursor from the previous response. The first request only returns a cursor for the jobs that exist then. \
     If it has the cursor start, an unfinished change has the status 200 instead of 428.",
);
const SETTINGS_CURSOR: Parameter = Parameter::query(
    "cursor",
    Kind::Pattern("^(start|([0-9a-f]{1,16}[.]){3}[A-Za-z0-9_-]*)$", 5),
    "The cursor from the previous response. Begin with start, which only returns a cursor. Requests with the same \
     cursor change the settings at most once.",
);
const JOB_ID: Parameter = Parameter {
    is_required: true,
    ..Parameter::query("id", Kind::Pattern(ID_PATTERN, ID_DIGITS), "The id that the send returned.")
};
const RECEIVE_ID: Parameter = Parameter::query(
    "receive_id",
    Kind::Pattern("^[1-9][0-9]{0,18}$", 1),
    "A random number that names one receive, so that it can be withdrawn.",
);

const CHANGE_ERRORS: &[u16] = &[400, 401, 403, 408, 413, 415, 421, 429, 431, 500, 503, 504, 507, 520];
const UPDATE_ERRORS: &[u16] = &[400, 401, 403, 408, 409, 413, 415, 421, 429, 431, 500, 503, 504, 507, 520];
const ERRORS_WITHOUT_BODY: &[u16] = &[400, 401, 403, 421, 429, 431, 500, 503, 504, 507, 520];

const LIST: Operation = Operation {
    handler: |call, _| Box::pin(queues::list(call)),
    class: Class::Other,
    method: "GET",
    id: "listQueues",
    summary: "List queues",
    description: "Returns the queues that the caller may read, with their settings and counts. A queue is listed from \
                  shortly after its first use until it is deleted.",
    access: Access::Token,
    parameters: &[
        Parameter::query("limit", PAGE, "Maximum number of queues. Default: 100."),
        LIST_CURSOR,
        TIMEOUT,
    ],
    body: &[],
    responses: &[ResponseSpec::json::<QueuePage<'_>>(200, "A page of queues.")],
    errors: READ_ERRORS,
};

const SHOW: Operation = Operation {
    handler: |call, _| Box::pin(queues::list(call)),
    id: "getQueue",
    summary: "Show a queue",
    description: "Returns the settings and counts. A queue that was never used is empty. Requires read permission.",
    parameters: &[NAME, TIMEOUT],
    responses: &[ResponseSpec::json::<Queue<'_>>(200, "The queue.")],
    ..LIST
};

const PEEK: Operation = Operation {
    handler: |call, _| Box::pin(queues::peek(call)),
    id: "peekJobs",
    summary: "Read jobs without claiming them",
    description: "Returns one page of the jobs in one state, roughly the oldest first. Requires read permission.",
    parameters: &[
        NAME,
        Parameter::query(
            "state",
            Kind::OneOf(&["ready", "delayed", "blocked", "in_flight", "dead"]),
            "Default: ready.",
        ),
        Parameter::query("limit", PAGE, "Maximum number of jobs. Default: 100."),
        PEEK_CURSOR,
        TIMEOUT,
    ],
    responses: &[ResponseSpec::json::<QueueJobPage<'_>>(200, "A page of jobs.")],
    ..LIST
};

const CONFIGURE: Operation = Operation {
    handler: |call, body| Box::pin(queues::configure(call, body)),
    method: "PATCH",
    id: "configureQueue",
    summary: "Change the settings of a queue",
    description: "Changes the settings that the body names. Requires read and write permission.",
    parameters: &[NAME, SETTINGS_CURSOR, TIMEOUT],
    body: &[Content::json::<QueueSettingsBody>()],
    responses: &[ResponseSpec::json::<QueueSettings>(200, "The new settings.")],
    errors: CHANGE_ERRORS,
    ..SHOW
};

const DELETE: Operation = Operation {
    handler: |call, _| Box::pin(queues::delete(call)),
    method: "DELETE",
    id: "deleteQueue",
    summary: "Delete a queue",
    description: "Deletes the jobs, the dead letters and the settings, not atomically. Repeat the request with the \
                  cursor while the status is 428. Requires read and write permission.",
    parameters: &[NAME, CHANGE_CURSOR, TIMEOUT],
    responses: &[
        ResponseSpec::json::<QueueChanged>(200, "The number of jobs that were changed."),
        ResponseSpec::json::<QueueChanged>(
            428,
            "The change is not finished: repeat the request with the cursor.",
        ),
    ],
    errors: ERRORS_WITHOUT_BODY,
    ..SHOW
};

const PURGE: Operation = Operation {
    handler: |call, _| Box::pin(queues::purge(call)),
    id: "purgeQueue",
    summary: "Delete the jobs of a queue",
    description: "Deletes all jobs except dead letters, not atomically. Repeat the request with the cursor while \
                  the status is 428. Requires read and write permission.",
    parameters: &[
        NAME,
        Parameter::query("dead", Kind::Switch, "Delete only the dead letters instead."),
        CHANGE_CURSOR,
        TIMEOUT,
    ],
    ..DELETE
};

const REDRIVE: Operation = Operation {
    handler: |call, body| Box::pin(queues::redrive(call, body)),
    method: "POST",
    id: "redriveJobs",
    summary: "Redrive dead letters",
    description: "Makes dead letters ready again, with no attempts counted. Repeat the request with the cursor while \
                  the status is 428. Requires read and write permission.",
    body: &[Content::json::<QueueRedriveBody>()],
    errors: CHANGE_ERRORS,
    ..DELETE
};

const SEND: Operation = Operation {
    handler: |call, body| Box::pin(queues::send(call, body)),
    class: Class::NewWork,
    method: "POST",
    id: "sendJobs",
    summary: "Send jobs",
    description: "Adds all of the jobs or none. A queue needs no creation step. To send jobs together with other \
                  writes, use an atomic batch. Requires write permission.",
    parameters: &[NAME, TIMEOUT, IDEMPOTENCY_KEY, IDEMPOTENCY_SCOPE],
    body: &[Content::json::<QueueSendBody>()],
    responses: &[ResponseSpec::json::<QueueJobsSent>(200, "The jobs are stored.")],
    errors: CHANGE_ERRORS,
    ..LIST
};

const RECEIVE: Operation = Operation {
    handler: |call, _| Box::pin(queues::receive(call)),
    method: "POST",
    id: "receiveJobs",
    summary: "Receive jobs",
    description: "Claims jobs, and waits if none is ready. A job that is not acknowledged within its visibility \
                  timeout is delivered again. Requires read and write permission.",
    parameters: &[
        NAME,
        Parameter::query("limit", PAGE, "Maximum number of jobs. Default: 1."),
        Parameter::query(
            "visibility",
            DURATION,
            "How long the jobs are hidden from other receivers: 1 ms to 24 hours. Default: 30 seconds.",
        ),
        Parameter::query("wait", DURATION, "How long to wait for a job: at most 60 seconds. Default: 0."),
        Parameter::query(
            "prefetch",
            Kind::Number { min: 0, max: JOBS_MAX as u32 - 1 },
            "How many of limit jobs, counted from the last, the caller does not start at once. If one of them times \
             out, the attempt does not count. The first job is never prefetched. Default: 0.",
        ),
        RECEIVE_ID,
        TIMEOUT,
    ],
    responses: &[ResponseSpec::json::<QueueJobsReceived<'_>>(200, "The claimed jobs.")],
    errors: ERRORS_WITHOUT_BODY,
    ..LIST
};

const ACK: Operation = Operation {
    handler: |call, body| Box::pin(queues::ack(call, body)),
    class: Class::Completion,
    id: "ackJobs",
    summary: "Acknowledge jobs",
    description: "Completes received jobs. If the request has one receipt and that is no longer valid, the response is \
                  409 JOB_LOST. To acknowledge a job together with its effects, use an atomic batch. Requires write \
                  permission.",
    body: &[Content::json::<QueueAckBody>()],
    responses: &[
        ResponseSpec::json::<QueueJobsUpdated>(
            200,
            "No job was lost, or the request has Krita-Attempt-Deadline.",
        ),
        ResponseSpec::json::<QueueJobsUpdated>(424, "All jobs were updated, except those in lost."),
    ],
    errors: UPDATE_ERRORS,
    ..SEND
};

const NACK: Operation = Operation {
    handler: |call, body| Box::pin(queues::nack(call, body)),
    id: "nackJobs",
    summary: "Nack jobs",
    description: "Returns received jobs to the queue, or makes them dead letters. Errors are as for an ack.",
    body: &[Content::json::<QueueNackBody>()],
    ..ACK
};

const EXTEND: Operation = Operation {
    handler: |call, body| Box::pin(queues::extend(call, body)),
    id: "extendJobs",
    summary: "Extend the visibility timeout of jobs",
    description: "Restarts the visibility timeouts. The receipts stay the same. Errors are as for an ack.",
    body: &[Content::json::<QueueExtendBody>()],
    ..ACK
};

const WITHDRAW: Operation = Operation {
    handler: |call, _| Box::pin(queues::withdraw(call)),
    method: "POST",
    id: "withdrawReceive",
    summary: "Withdraw a receive",
    description: "Undoes a receive whose response the caller will not use. It claims no more jobs, and those that it \
                  has claimed are released. Requires read and write permission.",
    parameters: &[NAME, Parameter { is_required: true, ..RECEIVE_ID }, TIMEOUT],
    responses: &[ResponseSpec::json::<QueueChanged>(200, "The number of jobs that were released.")],
    ..DELETE
};

const GET: Operation = Operation {
    handler: |call, _| Box::pin(queues::get_job(call)),
    id: "getQueueJob",
    summary: "Read a job by its id",
    description: "Returns the job and its state, without claiming it. Requires read permission.",
    parameters: &[NAME, JOB_ID, TIMEOUT],
    responses: &[ResponseSpec::json::<QueueJobFound<'_>>(200, "The job, if it exists.")],
    errors: ERRORS_WITHOUT_BODY,
    ..LIST
};

const CANCEL: Operation = Operation {
    handler: |call, _| Box::pin(queues::cancel(call)),
    method: "DELETE",
    id: "cancelQueueJob",
    summary: "Cancel a job",
    description: "Deletes a job that is not in flight. To do so together with other writes, use an atomic batch. \
                  Requires read and write permission.",
    responses: &[ResponseSpec::json::<QueueJobChanged>(200, "Whether the job was changed.")],
    ..GET
};

const RESCHEDULE: Operation = Operation {
    handler: |call, body| Box::pin(queues::reschedule(call, body)),
    method: "PATCH",
    id: "rescheduleQueueJob",
    summary: "Reschedule a job",
    description: "Gives a new time to a job that is not in flight. It leaves its group until then. Requires read and \
                  write permission.",
    body: &[Content::json::<QueueRescheduleBody>()],
    errors: CHANGE_ERRORS,
    ..CANCEL
};
