// The node that the files of this folder share.

import { startNode } from '../support.js';

export const node = await startNode();
export const db = node.client();
