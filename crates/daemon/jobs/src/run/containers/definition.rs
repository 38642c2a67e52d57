//! Derives a container's definition from its image and the user's options, by Docker's rules.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::{
    ApiError, Capabilities, ContainerOptions, ErrorKind, HealthCheck, HostName, ImageRef, JobDefinition, Lifecycle,
    Mount, Probe, RequestedSource, User,
};
use daemon_storage::containers::distribution;
use daemon_storage::containers::image_files::ImageFiles;
use images::{Config, Healthcheck, Image};

use crate::context::JobContext;

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A container whose definition is complete.
#[derive(Debug)]
pub struct Derived {
    /// Keeps the image from being removed until the job has it.
    _image: Image,
    /// The container's user.
    pub user: User,
}

/// The last part of an image's repository, for naming its jobs.
pub fn short_name(image: &ImageRef) -> &str {
    let repository = image.name.as_deref().and_then(|name| name.rsplit('/').next()?.split([':', '@']).next());
    repository.unwrap_or("container")
}

/// Completes the definition of a container that has its name. Repeating this changes nothing.
///
/// # Errors
/// If the image can't be had, or lacks the user or a command.
pub async fn derive(node: &Arc<JobContext>, definition: &mut JobDefinition) -> Result<Derived, ApiError> {
    let reference = definition.storage.image.clone().ok_or_else(|| ApiError::internal("the job has no image"))?;
    let image = distribution::ensure(&node.storage, &reference).await?;
    let options = definition.container.clone().unwrap_or_default();
    let text = options.user.clone().or_else(|| image.config().user.clone()).unwrap_or_default();
    let derived = find_user(image, text).await.and_then(|(image, mut user, home)| {
        user.groups = options.groups.clone().unwrap_or(user.groups);
        apply(definition, &options, image.config(), &home)?;
        Ok(Derived { _image: image, user })
    });
    derived.map_err(|error: ApiError| ApiError { message: format!("image {reference}: {}", error.message), ..error })
}

/// [`derive()`] for an added container. It has the job's host name, and no health check.
///
/// # Errors
/// As [`derive()`].
pub async fn derive_added(
    node: &Arc<JobContext>,
    own: &mut JobDefinition,
    hostname: &str,
) -> Result<Derived, ApiError> {
    let name = own.request.name.replace(hostname.to_owned());
    let derived = derive(node, own).await;
    (own.request.name, own.health) = (name, None);
    derived
}

/// Gives a new container with a read-only root a writable `/dev`, in which a syslog daemon can bind its socket.
pub fn add_dev(mounts: &mut Vec<Mount<RequestedSource>>) {
    let mut dev = Mount::new(RequestedSource::Tmpfs, "/dev");
    dev.tmpfs.mode = Some(0o755);
    if mounts.iter().any(|mount| mount.target == "/" && mount.read_only)
        && mounts.iter().all(|it| it.target != dev.target)
    {
        mounts.push(dev);
    }
}

/// Looks up `USER[:GROUP]` in an image. Returns the image, the user and its home directory.
///
/// # Errors
/// As [`ImageFiles::user`].
pub async fn find_user(image: Image, text: String) -> Result<(Image, User, String), ApiError> {
    let find = move || ImageFiles::of(&image)?.user(&text).map(|(user, home)| (image, user, home));
    tokio::task::spawn_blocking(find).await.map_err(ApiError::internal)?
}

fn apply(
    definition: &mut JobDefinition,
    options: &ContainerOptions,
    config: &Config,
    home: &str,
) -> Result<(), ApiError> {
    let invalid = |message: String| ApiError::new(ErrorKind::Invalid, message);
    let request = &mut definition.request;
    request.argv = match (&options.entrypoint, options.command.as_slice()) {
        (Some(entrypoint), command) => [entrypoint, command].concat(),
        (None, []) => [config.entrypoint.as_slice(), &config.cmd].concat(),
        (None, command) => [&config.entrypoint, command].concat(),
    };
    if request.argv.is_empty() {
        return Err(invalid("it has no command".to_owned()).hint("give one after --"));
    }
    let name = options.hostname.as_ref().map(HostName::as_str).or(request.name.as_deref()).unwrap_or_default();
    let defaults = [("PATH", DEFAULT_PATH), ("HOSTNAME", name), ("HOME", home)];
    request.env.clear();
    let given = config.env.iter().chain(&options.env).map(|(name, value)| (name.as_str(), value.as_str()));
    for (name, value) in defaults.into_iter().chain(given) {
        request.env.retain(|(earlier, _)| earlier != name);
        request.env.push((name.to_owned(), value.to_owned()));
    }
    request.cwd = absolute(options.workdir.as_ref().or(config.working_dir.as_ref()).map_or("", String::as_str));
    request.user = options.user.clone().or_else(|| config.user.clone());

    request.isolation.cap_drop.0 |= !options.capabilities.unwrap_or_else(Capabilities::of_container).0;

    let of_image = config.stop_signal.as_deref().map(api::parse_signal).transpose();
    definition.lifecycle.stop_signal = match options.stop_signal {
        Some(signal) => signal,
        None => of_image
            .map_err(|problem| {
                invalid(format!("its stop signal is invalid: {problem}")).hint("add --stop-signal TERM")
            })?
            .unwrap_or(Lifecycle::default().stop_signal),
    };
    definition.health =
        options.health.apply_to(config.healthcheck.as_ref().and_then(|check| health(check, &config.shell)));

    let mounts = &mut definition.storage.mounts;
    for target in config.volumes.iter().map(|target| absolute(target)) {
        if mounts.iter().all(|mount| Path::new(&mount.target) != Path::new(&target)) {
            mounts.push(Mount::new(RequestedSource::Anonymous, target));
        }
    }
    Ok(())
}

fn absolute(path: &str) -> String {
    Path::new("/").join(path).display().to_string()
}

/// The image's check; `None` if it is disabled. Docker takes zero for a missing value.
fn health(check: &Healthcheck, shell: &[String]) -> Option<HealthCheck> {
    let mut health = HealthCheck::new(match check.test.split_first()? {
        (_, []) => return None,
        (form, argv) if form == "CMD" => Probe::Exec(argv.to_vec()),
        (form, words) if form == "CMD-SHELL" && shell.is_empty() => Probe::Command(words.join(" ")),
        (form, words) if form == "CMD-SHELL" => Probe::Exec([shell, words].concat()),
        _ => return None,
    });
    let ms = |period: Option<Duration>| u64::try_from(period?.as_millis()).ok().filter(|ms| *ms > 0);
    health.interval_ms = ms(check.interval).unwrap_or(health.interval_ms);
    health.timeout_ms = ms(check.timeout).unwrap_or(health.timeout_ms);
    health.start_period_ms = ms(check.start_period).unwrap_or(health.start_period_ms);
    health.retries = check.retries.filter(|retries| *retries > 0).unwrap_or(health.retries);
    Some(health)
}
