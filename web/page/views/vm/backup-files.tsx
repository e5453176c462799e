// Browses and downloads the files in a backup.
import { useSignal } from '@preact/signals';
import { api } from '../../api';
import { bytes, time } from '../../format';
import type { BackupFile, VmBackup } from '../../gen/backup_pb';
import { Dialog, close } from '../../parts/dialog';
import { Waiting, useLoaded } from '../../parts/load';
import { Table } from '../../parts/show';

/** A download is held in memory. */
const MAX_DOWNLOAD_BYTES = 1 << 30;
const MAX_ENTRIES = 5000;
/** A backup does not change. */
const RELOAD_MS = 3_600_000;

async function list({ id, target }: VmBackup, path: string) {
  const files: BackupFile[] = [];
  for await (const { file } of api.backups.browseBackup({ id, target, path })) if (file) files.push(file);
  return files.sort((one, other) => one.name.localeCompare(other.name));
}

async function download({ id, target }: VmBackup, path: string, { name, sizeBytes }: BackupFile) {
  if (sizeBytes > MAX_DOWNLOAD_BYTES) throw new Error('it is too large for a browser. Use plasmavmc backup cp');
  const chunks = [];
  for await (const { data } of api.backups.browseBackup({ id, target, path: path + name, withContent: true }))
    chunks.push(data.slice());
  const href = URL.createObjectURL(new Blob(chunks, { type: 'application/octet-stream' }));
  Object.assign(document.createElement('a'), { href, download: name }).click();
  URL.revokeObjectURL(href);
}

function Directory({ backup, path, enter }: { backup: VmBackup; path: string; enter: (path: string) => void }) {
  const loaded = useLoaded(() => list(backup, path), [], RELOAD_MS);
  const status = useSignal('');
  async function choose(file: BackupFile) {
    if (file.kind !== 'file') return enter(`${path}${file.name}/`);
    status.value = `Downloading ${file.name}…`;
    status.value = await download(backup, path, file).then(
      () => '',
      (error: Error) => `Cannot download ${file.name}: ${error.message}`,
    );
  }
  return (
    <>
      <Waiting {...loaded} />
      <p role="status">{status.value}</p>
      <Table<BackupFile>
        label="Files"
        items={loaded.data?.slice(0, MAX_ENTRIES)}
        empty="The directory is empty."
        columns={{
          Name: (file) =>
            ['link', 'special'].includes(file.kind) ? (
              file.name
            ) : (
              <button onClick={() => choose(file)}>{file.name}</button>
            ),
          Type: ({ kind }) => kind,
          Size: ({ sizeBytes }) => bytes(sizeBytes),
          Modified: ({ modifiedAtMs }) => (modifiedAtMs ? time(modifiedAtMs) : ''),
        }}
      />
      {loaded.data?.[MAX_ENTRIES] && <p>There are more files. List all with plasmavmc backup files.</p>}
    </>
  );
}

export function BackupFiles({ backup, boot }: { backup: VmBackup; boot: () => void }) {
  const path = useSignal('/');
  const enter = (next: string) => void (path.value = next);
  return (
    <Dialog title={`Files in ${path.value}`}>
      <div class="buttons">
        <button disabled={path.value === '/'} onClick={() => enter(path.value.replace(/[^/]*\/$/, ''))}>
          Up
        </button>
        <button onClick={boot}>Boot the backup…</button>
        <button onClick={close}>Close</button>
      </div>
      <Directory key={path.value} backup={backup} path={path.value} enter={enter} />
    </Dialog>
  );
}
