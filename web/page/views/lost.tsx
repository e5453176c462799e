// The server of this page is lost: the page goes on at another one.
import { useEffect } from 'preact/hooks';
import { pause } from '../api';
import { hosts, lost, status } from '../cluster';
import { unsent } from '../parts/form';
import { leaveFor, linkTo } from '../session';
import { uploads } from '../transfer';

/** A server that only restarts is back by then. */
const PATIENCE_MS = 4000;
const ANSWERS_WITHIN_MS = 2000;

function others() {
  const all = hosts.value.filter(({ name, addresses }) => name !== status.value?.answeredBy && addresses.length);
  const usesName = !/^[\d.]+$|:|^localhost$/.test(location.hostname);
  return all.map(({ name, version, webAddress, addresses }) => {
    // A browser that was opened at an address may not be able to resolve the names of the certificate.
    const address = (usesName && webAddress) || addresses[0] || '';
    // Only servers on the browser's own machine answer without TLS.
    const protocol = address.startsWith('127.') ? location.protocol : 'https:';
    // One with another version may have no page.
    return { name, origin: `${protocol}//${address}`, hasPage: version === status.value?.version };
  });
}

/** This also fails if the browser has not been told to accept the certificate of that server. */
async function answering(origin: string): Promise<string> {
  await fetch(`${origin}/`, {
    method: 'HEAD',
    mode: 'no-cors',
    cache: 'no-store',
    signal: AbortSignal.timeout(ANSWERS_WITHIN_MS),
  });
  return origin;
}

export function LostServer() {
  const isLost = !!lost.value;
  const isCutOff = status.value?.hasQuorum === false;
  useEffect(() => {
    let isWanted = isLost;
    (async () => {
      while (isWanted) {
        await pause(PATIENCE_MS);
        const fit = isWanted ? others().filter(({ hasPage }) => hasPage) : [];
        const origin = await Promise.any(fit.map(({ origin }) => answering(origin))).catch(() => '');
        if (origin && isWanted && !unsent.value && !uploads.value.length) return leaveFor(origin);
      }
    })();
    return () => void (isWanted = false);
  }, [isLost]);
  if (!isLost && !isCutOff) return null;
  const name = status.value?.answeredBy ?? 'The server';
  const leave = (origin: string) => (event: Event) => {
    event.preventDefault();
    leaveFor(origin);
  };
  return (
    <p class="banner bad lost" role="alert" title={lost.value}>
      <span>
        {isLost ? `${name} is not responding.` : `${name} has no quorum.`} This page may be out of date.
        {unsent.value > 0 && ' Automatic redirect is paused to keep your unsaved input.'}
      </span>
      {others().map(({ name, origin }) => (
        <a key={name} href={linkTo(origin)} onClick={leave(origin)}>
          Continue on {name}
        </a>
      ))}
    </p>
  );
}
