// What has happened in the cluster, and who did what.
import { Code, ConnectError } from '@connectrpc/connect';
import { useSignal } from '@preact/signals';
import { useEffect } from 'preact/hooks';
import { api, explain, noteRefusal, pause, sentence } from '../api';
import { wantsStreams } from '../cluster';
import { time } from '../format';
import type { Event } from '../gen/event_pb';
import { Waiting } from '../parts/load';
import { Heading, Table, Tabs } from '../parts/show';
import { route } from '../route';
import { isAdmin } from '../session';

const KEPT = 5000;
const SHOWN = 300;
const DRAW_EVERY_MS = 150;

interface Query {
  vm?: string;
  by?: string;
}

/** Reports past events, oldest first, and then new ones, until `signal`. */
async function follow(query: Query, signal: AbortSignal, each: (event: Event) => void, failed: (why: string) => void) {
  let [fromRevision, lastMs] = [1n, 0n];
  while (!signal.aborted) {
    try {
      for await (const event of api.events.watchEvents(
        { ...query, fromRevision },
        { signal, onHeader: () => failed('') },
      )) {
        // The store records no times. A past event without one of its own has that of the event before it.
        each(event.atMs === lastMs ? { ...event, atMs: 0n } : event);
        lastMs = event.atMs;
        fromRevision = event.resumeFrom;
      }
    } catch (error) {
      noteRefusal(error);
      // The store keeps only part of its history, and does not say how much.
      const isGone = ConnectError.from(error).code === Code.OutOfRange;
      const now = isGone && (await api.cluster.status({}).catch(() => undefined))?.revision;
      if (now && now > fromRevision) {
        fromRevision += (now - fromRevision + 1n) / 2n;
        continue;
      }
      if (!signal.aborted) failed(explain(error));
    }
    await pause(1000);
  }
}

/** Calls are stored in batches, later than they were made. An event without a time stays beside the one before it. */
function newestFirst(events: Event[]): Event[] {
  let lastMs = 0n;
  const timed = events.map((event) => ({ event, atMs: (lastMs = event.atMs || lastMs) }));
  timed.sort((one, other) => Number(one.atMs - other.atMs));
  return timed.map(({ event }) => event).reverse();
}

export function Events(query: Query) {
  const [events, failure, filter] = [useSignal<Event[]>(), useSignal(''), useSignal('')];
  useEffect(() => {
    if (!wantsStreams.value) return;
    const unwanted = new AbortController();
    let [all, isNew] = [[] as Event[], false];
    const timer = setInterval(() => {
      if (isNew) events.value = newestFirst((all = all.slice(-KEPT)));
      isNew = false;
    }, DRAW_EVERY_MS);
    follow(
      query,
      unwanted.signal,
      (event) => (isNew = all.push(event) > 0),
      (why) => ([failure.value, isNew] = [why, !why]),
    );
    return () => {
      unwanted.abort();
      clearInterval(timer);
    };
  }, [query.vm, query.by, wantsStreams.value]);
  const found = events.value?.filter(({ text }) => text.toLowerCase().includes(filter.value.toLowerCase()));
  return (
    <>
      <div class="toolbar">
        <input
          type="search"
          aria-label="Filter the log"
          placeholder="Filter"
          value={filter}
          onInput={({ currentTarget }) => (filter.value = currentTarget.value)}
        />
        {found && found.length > SHOWN && (
          <span class="muted">
            Showing the latest {SHOWN} of {found.length}.
          </span>
        )}
      </div>
      <Waiting data={found} failure={failure.value} />
      <Table
        label="Log"
        items={found?.slice(0, SHOWN)}
        empty="No events found."
        columns={{
          Time: ({ atMs }) => <span class="muted whole">{atMs > 0 && time(atMs)}</span>,
          Event: ({ text, by }) => (by ? text : sentence(text)),
        }}
      />
    </>
  );
}

export function Log() {
  const [, tab = ''] = route.value;
  return (
    <>
      <Heading title="Log" />
      <Tabs base="log" tabs={{ '': 'Events', calls: isAdmin.value && 'Audit log' }} current={tab} />
      <Events key={tab} by={tab === 'calls' ? '*' : ''} />
    </>
  );
}
