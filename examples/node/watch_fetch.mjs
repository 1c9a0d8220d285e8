// Prints every account, and then each change. It resumes without a gap after a lost connection.
import { setTimeout as sleep } from 'node:timers/promises';

const url = `https://${process.env.KRITA_ADDRESS}/v1/watch?prefix=account/&initial=true`;
for (let cursor = ''; ; await sleep(1000)) {
  const headers = { Token: process.env.KRITA_TOKEN, 'Last-Event-ID': cursor };
  const response = await fetch(url, { headers }).catch(() => new Response('', { status: 503 }));
  if (response.status >= 500 || response.status === 429) continue;
  if (!response.ok) throw new Error(await response.text());
  let pending = '';
  try {
    for await (const text of response.body.pipeThrough(new TextDecoderStream())) {
      const events = (pending + text).split('\n\n');
      pending = events.pop();
      for (const event of events) {
        const data = JSON.parse(event.slice(event.indexOf('\ndata: ') + 7));
        if (data.kind) console.log(data.key, data.value);
        cursor = data.cursor ?? cursor;
      }
    }
  } catch (error) {
    console.error(error.message);
  }
}
