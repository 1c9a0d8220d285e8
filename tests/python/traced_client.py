"""Makes one blocking call in trace 1 and one asyncio call in trace 2, each under span 7, and two untraced calls."""

import asyncio

from kritaclient import AsyncKritaClient, KritaClient
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags, TraceState, use_span


def trace(number, flags=TraceFlags.SAMPLED):
    context = SpanContext(number, 7, False, TraceFlags(flags), TraceState([("a", "1"), ("b", "2")]))
    return use_span(NonRecordingSpan(context))


async def main():
    async with AsyncKritaClient() as client:
        await client.get("a")
        with trace(2):
            await client.get("a")


client = KritaClient()
with trace(3, TraceFlags.DEFAULT):
    client.put("a", "1")
with trace(1):
    client.delete("a")
asyncio.run(main())
