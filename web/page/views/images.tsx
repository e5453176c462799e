import { api } from '../api';
import { isUnderWay, operations } from '../cluster';
import { mebibytes, some, time } from '../format';
import { type Image, ImageFormat, type Offer } from '../gen/image_pb';
import { attempt } from '../notices';
import { FormDialog, confirm, open } from '../parts/dialog';
import { Field, Mistakes, useForm } from '../parts/form';
import { Waiting, useLoaded } from '../parts/load';
import { Heading, Table } from '../parts/show';
import { isAdmin, isOperator } from '../session';
import { Activity } from './activity';

export function Images() {
  const pulls = operations.value.filter((operation) => operation.image && isUnderWay(operation));
  const loaded = useLoaded(() => api.images.listImages({}), [pulls.length]);
  const offers = useLoaded(() => api.images.listOffers({}), [], 60_000).data?.offers;
  const has = (offered: string) => loaded.data?.images.some(({ name }) => name === offered);
  const remove = (name: string) =>
    confirm(`Delete image ${name}?`, 'VMs created from this image keep their disks.', 'Delete', () =>
      api.images.deleteImage({ name }).then(loaded.reload),
    );
  return (
    <>
      <Heading title="Images">
        {isAdmin.value && (
          <button class="primary" onClick={() => open(<FromAddress />)}>
            Download from URL
          </button>
        )}
      </Heading>
      <Activity isMeant={({ image }) => !!image} />
      <Waiting {...loaded} />
      <Table<Image>
        label="Images"
        items={loaded.data?.images}
        empty="No images yet."
        columns={{
          Name: ({ name }) => name,
          Type: ({ iso }) => (iso ? 'ISO' : 'disk'),
          Size: ({ sizeMb }) => mebibytes(sizeMb),
          'Used by': ({ vms }) => some(vms),
          Added: ({ createdAtMs }) => time(createdAtMs),
          Source: ({ source }) => <span class="muted breaks">{source}</span>,
          ...(isAdmin.value && {
            Actions: ({ name }) => (
              <button aria-label={`Delete ${name}`} onClick={() => remove(name)}>
                Delete…
              </button>
            ),
          }),
        }}
      />
      <p class="muted">
        To upload a local file, run <code>plasmavmc image import FILE</code>.
      </p>
      <h2>Image catalog</h2>
      <Table<Offer>
        label="Image catalog"
        items={offers}
        columns={{
          Name: ({ name }) => name,
          'Operating system': ({ title }) => title,
          'Default user': ({ user }) => user,
          ...(isOperator.value && {
            Actions: ({ name }) => {
              const verb = has(name) ? 'Update' : 'Download';
              return (
                <button
                  aria-label={`${verb} ${name}`}
                  onClick={() => attempt(`download ${name}`, () => api.images.pullImage({ name }))}
                >
                  {verb}
                </button>
              );
            },
          }),
        }}
      />
    </>
  );
}

function FromAddress() {
  const form = useForm({ name: '', url: '', format: '', sha256: '' });
  const known = ['QCOW2', 'ISO', 'RAW', 'VMDK', 'VHDX', 'VDI'] as const;
  const ending = /\.(\w+)(\.(gz|xz|zst))?([?#].*)?$/.exec(form.values.url.trim())?.[1]?.toUpperCase();
  const guessed = known.find((name) => name === ending) ?? 'QCOW2';
  const formats = [
    ['', `from file extension: ${guessed.toLowerCase()}`] as const,
    ...known.map((name) => [`${ImageFormat[name]}`, name.toLowerCase()] as const),
  ];
  function send({ name, url, format, sha256 }: typeof form.values) {
    Mistakes.check({
      name: !name && 'Enter a name.',
      url: !/^https?:\/\/./.test(url.trim()) && 'Enter a URL that starts with https://.',
    });
    return api.images.pullImage({
      name,
      url: url.trim(),
      format: format ? Number(format) : ImageFormat[guessed],
      sha256: sha256.trim(),
    });
  }
  return (
    <FormDialog title="Download an image" form={form} action="Download" send={send}>
      <Field label="Name" {...form.field('name')} />
      <Field label="URL" {...form.field('url')} />
      <Field label="Format" options={formats} {...form.field('format')} />
      <Field
        label="SHA-256"
        hint="The checksum from the publisher. The download is rejected if it does not match."
        {...form.field('sha256')}
      />
    </FormDialog>
  );
}
