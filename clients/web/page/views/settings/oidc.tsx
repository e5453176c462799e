import { LogIn } from 'lucide';
import { api, maskOf } from '../../api';
import { lines } from '../../format';
import type { Oidc } from '../../gen/user_pb';
import { Field, Form, useForm } from '../../parts/form';
import { Waiting, useLoaded } from '../../parts/load';
import { Copy, Section } from '../../parts/show';
import { redirectUri } from '../../session';

export function OidcSettings() {
  const loaded = useLoaded(() => api.users.getOidc({}));
  return (
    <Section title="Single sign-on" icon={LogIn}>
      <p class="muted">
        Users log in with an OpenID Connect provider, and get their role by their groups. Register a client there first.
      </p>
      <Copy label="Redirect URI of this host; add that of every host" text={redirectUri} />
      <Waiting {...loaded} />
      {loaded.data && <OidcForm settings={loaded.data} done={loaded.reload} />}
    </Section>
  );
}

function OidcForm({ settings, done }: { settings: Oidc; done: () => void }) {
  const form = useForm({
    issuer: settings.issuer,
    client_id: settings.clientId,
    client_secret: '',
    admin_groups: settings.adminGroups.join('\n'),
    operator_groups: settings.operatorGroups.join('\n'),
    viewer_groups: settings.viewerGroups.join('\n'),
    name_claim: settings.nameClaim,
    groups_claim: settings.groupsClaim,
  });
  async function send(values: typeof form.values) {
    const oidc = {
      issuer: values.issuer.trim(),
      clientId: values.client_id.trim(),
      clientSecret: values.client_secret || undefined,
      adminGroups: lines(values.admin_groups),
      operatorGroups: lines(values.operator_groups),
      viewerGroups: lines(values.viewer_groups),
      nameClaim: values.name_claim.trim(),
      groupsClaim: values.groups_claim.trim(),
    };
    const { issuer } = await api.users.setOidc({ oidc, updateMask: maskOf(oidc) });
    done();
    return issuer ? 'Saved. The login page now offers single sign-on.' : 'Single sign-on is off.';
  }
  return (
    <Form form={form} action="Save" send={send}>
      <Field
        label="Issuer"
        hint="Such as https://auth.example.org. If you change or empty it, its users lose their access."
        {...form.field('issuer')}
      />
      <div class="row">
        <Field label="Client ID" {...form.field('client_id')} />
        <Field
          label="Client secret"
          secret="new-password"
          hint={settings.issuer && 'Leave empty to keep the current secret.'}
          {...form.field('client_secret')}
        />
      </div>
      <div class="row">
        <Field label="Admin groups" rows={2} hint="One per line." {...form.field('admin_groups')} />
        <Field label="Operator groups" rows={2} {...form.field('operator_groups')} />
        <Field label="Viewer groups" rows={2} {...form.field('viewer_groups')} />
      </div>
      <div class="row">
        <Field label="Name claim" hint="Empty: preferred_username." {...form.field('name_claim')} />
        <Field label="Groups claim" hint="Empty: groups." {...form.field('groups_claim')} />
      </div>
    </Form>
  );
}
