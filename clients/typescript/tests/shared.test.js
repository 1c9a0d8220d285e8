// The tests that share one node and one process. They run one at a time, and each file uses keys, queues, indexes and
// tokens of its own. A test that changes the cluster or needs an empty one belongs in a file with its own node.

import './shared/client.js';
import './shared/mistakes.js';
import './shared/queries.js';
import './shared/queues.js';
import './shared/quotas.js';
import './shared/transactions.js';
import './shared/waiting.js';
